"""Tools of every kind that the executor treats differently; they call the simulated providers."""

import asyncio
from datetime import timedelta

from countermand import ProbeAnswer, Probed, StepContext, ToolUnavailable, Undone
from countermand.saga.model.retries import FORWARD_POLICY
from countermand.saga.model.tool import Tool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen
from tests.integration.simulation.providers import providers

CLIENT_TIMEOUT = 5.0
"""Seconds after which a tool gives up a request."""


class Given(Frozen):
    """The arguments of every tool; ``source`` is the result of an earlier step."""

    source: str = ""


class Made(Frozen):
    """The effect of a call."""

    id: str


def _tool(
    name: str,
    effect: Effect = Effect.COMPENSABLE,
    *,
    slow: bool = False,
    keyed: bool = True,
    probed: bool = True,
    fenced: bool = True,
) -> Tool[Given, Made]:
    """Declare a tool. One that is not ``fenced`` calls a provider that accepts a call after its undo."""
    policy = FORWARD_POLICY.model_copy(update={"start_to_close": timedelta(seconds=20 if slow else 10)})
    # A late call can't be rejected there, so it must arrive before its attempt has timed out for certain.
    latest = policy.start_to_close.total_seconds() if not fenced or effect is Effect.IRREVERSIBLE else 60.0

    async def forward(call: StepContext, _args: Given) -> Made:
        provider = providers.get()
        try:
            async with asyncio.timeout(CLIENT_TIMEOUT):
                return Made(
                    id=await provider.request(call.key, lambda: provider.do(call.step_key, keyed=keyed), latest=latest)
                )
        except TimeoutError:
            raise ToolUnavailable("no answer") from None

    async def undo(call: StepContext, _args: Given, _result: Made | None) -> Undone:
        provider = providers.get()

        def work() -> bool:
            return provider.undo(call.step_key, keyed=keyed, tombstone=fenced)

        return Undone(effective=await provider.request(call.key, work, latest=latest))

    async def probe(call: StepContext, _args: Given) -> Probed[Made]:
        provider = providers.get()
        found = await provider.request(call.key, lambda: provider.find(call.step_key), latest=latest)
        return Probed(ProbeAnswer.NOT_LANDED) if found is None else Probed(ProbeAnswer.LANDED, Made(id=found))

    async def look(_call: StepContext, _args: Given) -> Made:
        return Made(id=await providers.get().request("", lambda: "found", latest=latest))

    reads, undoable = effect is Effect.READ, effect is Effect.COMPENSABLE
    return Tool(
        name=name,
        description=name,
        effect=effect,
        approval="never",
        args=Given,
        result=Made,
        forward=look if reads else forward,
        undo=undo if undoable else None,
        undo_name=f"undo_{name}" if undoable else None,
        probe=probe if probed and not reads else None,
        policy=policy,
        idempotent=keyed,
        undoes_by_key=keyed,
        rejects_late_calls=fenced,
    )


REVERSIBLE = (
    _tool("sim_reserve"),
    _tool("sim_provision", slow=True),
    _tool("sim_book", fenced=False),
    _tool("sim_hold", probed=False),
    _tool("sim_rent", probed=False, fenced=False),
    _tool("sim_enrol", keyed=False, fenced=False),
    _tool("sim_write", keyed=False, probed=False, fenced=False),
    _tool("sim_look_up", Effect.READ),
    _tool("sim_search", Effect.READ, slow=True),
)
NOTIFY = _tool("sim_notify", Effect.IRREVERSIBLE)
TOOLS = Toolset(*REVERSIBLE, NOTIFY)
