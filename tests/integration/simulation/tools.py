"""Tools of every kind that the executor treats differently; they call the simulated providers."""

import asyncio
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import override

from pydantic import BaseModel, JsonValue

from countermand import Call, ProbeResult, StepContext, ToolRefused, ToolUnavailable, UndoResult
from countermand.saga.model.default_timeouts import LANDS_WITHIN, VISIBLE_WITHIN
from countermand.saga.model.errors import PartlyDone, PresumedRefusal
from countermand.saga.model.pending import Pending, StillPending
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import RETRANSMISSION_TIME, EffectKind, FrozenModel, ObjectSnapshot
from countermand.tools import ProbeAnswer
from countermand.tools.adapters.saga_tool import content_of
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.options import AllOptions
from countermand.tools.restorable.objects import ObjectReader
from countermand.tools.restorable.updates import with_restore
from countermand.tools.results import ResultSerializer
from tests.integration.simulation.providers import STALE_FOR, providers

CLIENT_TIMEOUT = 5.0
"""Seconds after which a tool gives up a request."""

REFUSES_UNDOS = "sim_ship"


class Given(FrozenModel):
    """The arguments of every tool; ``source`` is the result of an earlier step."""

    source: str = ""


class Made(FrozenModel):
    """The effect of a call."""

    id: str


def _tool(
    name: str,
    effect: EffectKind = EffectKind.COMPENSABLE,
    *,
    slow: bool = False,
    keyed: bool = True,
    probed: bool = True,
    fenced: bool = True,
    remembered: bool = False,
    gateway: bool = False,
) -> ToolSpec[Given, Made]:
    """Declare a tool. One that is not ``fenced`` calls a provider that accepts a call after its undo.

    One behind a ``gateway`` declares no window, and its calls land at any time within the default one.
    """
    timeout = timedelta(seconds=20 if slow else 10)
    # A late call can't be rejected there, so it must arrive before its attempt has timed out for certain.
    latest = timeout.total_seconds() if not fenced or effect is EffectKind.IRREVERSIBLE else 60.0
    latest_call = (RETRANSMISSION_TIME + LANDS_WITHIN).total_seconds() if gateway else latest

    async def forward(call: StepContext, _args: Given) -> Made:
        provider = providers.get()
        if (fault := provider.fault("none", "429", "429", "partly done")) == "429":
            raise PresumedRefusal("too many requests", busy=True)
        work = partial(provider.do, call.step_key, keyed=keyed, remembered=remembered)
        try:
            async with asyncio.timeout(CLIENT_TIMEOUT):
                made = Made(id=await provider.request(call.key, work, latest=latest_call))
        except TimeoutError:
            raise ToolUnavailable("no answer") from None
        if fault == "partly done" and undoable:
            # It is undone at once, while parallel steps continue.
            provider.unordered.add(call.step_key)
            raise PartlyDone("the rest is out of stock", result=None if keyed else made)
        return made

    async def undo(call: StepContext, _args: Given, _result: Made | None) -> UndoResult:
        provider = providers.get()

        def work() -> bool:
            # A provider that stored such an answer would never undo the call.
            if probed and not remembered and (claimed := provider.empty_undo(call.step_key, fenced=fenced)) is not None:
                return claimed
            return provider.undo(call.step_key, keyed=keyed, tombstone=fenced)

        sent = partial(provider.once, call.key, work) if remembered else work
        return UndoResult(
            effective=await provider.request(call.key, sent, latest=latest, refusable=name == REFUSES_UNDOS)
        )

    async def probe(call: StepContext, _args: Given) -> ProbeResult[Made]:
        provider = providers.get()
        found = await provider.request(call.key, lambda: provider.search(call.step_key), latest=latest, refusable=False)
        return ProbeResult(ProbeAnswer.NOT_LANDED) if found is None else ProbeResult(ProbeAnswer.LANDED, Made(id=found))

    async def look(_call: StepContext, _args: Given) -> Made:
        return Made(id=await providers.get().request("", lambda: "found", latest=latest))

    reads, undoable = effect is EffectKind.READ, effect is EffectKind.COMPENSABLE
    return ToolSpec(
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
        undo_by=(UndoBy.FENCED_KEY if fenced else UndoBy.KEY) if keyed else UndoBy.VALUES,
        declared_timeout=timeout,
        idempotent=keyed,
        lands_within=LANDS_WITHIN if gateway else timedelta(seconds=latest),
        visible_within=VISIBLE_WITHIN if gateway else timedelta(seconds=STALE_FOR),
    )


def _pending(reference: str, seconds: float) -> StillPending:
    return StillPending(
        Pending(reference=reference, deadline=timedelta(seconds=seconds), poll_after=timedelta(seconds=20))
    )


def _finishing_later(tool: ToolSpec[Given, Made]) -> ToolSpec[Given, Made]:  # noqa: C901 - three functions
    """Its calls fail or finish, some after their deadline; its undos finish later. Only a fence stops a call."""

    async def forward(call: StepContext, _args: Given) -> Made:
        provider = providers.get()
        work = partial(provider.do, call.key, keyed=True, remembered=True)
        accept = partial(provider.accept, call.key, work, within=75, fails=0.15)
        if await provider.request(call.key, accept, latest=10) == "stopped":
            raise ToolRefused("it was undone before")
        raise _pending("call", 60)

    async def probe(call: StepContext, _args: Given) -> ProbeResult[Made]:
        provider, key = providers.get(), call.step_key
        job, made = await provider.request(
            key, lambda: (provider.jobs.get(key), provider.find(key)), latest=10, refusable=False
        )
        if job == "pending":
            raise _pending("call", 60)
        if made is None:
            return ProbeResult(ProbeAnswer.NOT_LANDED, failure="declined" if job == "failed" else "")
        return ProbeResult(ProbeAnswer.LANDED, Made(id=made))

    async def undo(call: StepContext, _args: Given, _result: Made | None) -> UndoResult:
        provider, key = providers.get(), call.step_key

        def work() -> str:
            if f"{key}:undo" not in provider.jobs and (claimed := provider.empty_undo(key, fenced=False)) is not None:
                return "finished" if claimed else "nothing"
            if provider.jobs.get(key) == "finished" or not tool.idempotent:
                refund = partial(provider.undo, key, keyed=tool.idempotent, tombstone=False)
                return provider.accept(f"{key}:undo", refund, within=40)
            if tool.fenced:
                provider.jobs[key] = "stopped"
            return "nothing"

        if (job := await provider.request(call.key, work, latest=10, refusable=False)) == "pending":
            raise _pending("undo", 3600)
        return UndoResult(effective=job == "finished")

    return replace(tool, forward=forward, probe=probe, undo=undo if tool.undo else None)


class _ResultsOfUpdates(ResultSerializer):
    @override
    def record_found(self, found: JsonValue) -> BaseModel:
        return Made(id="found")


def _restorable(tool: ToolSpec[Given, Made]) -> ToolSpec:
    """Its call changes an object of its own. Its reads lag like any probe, and its undo's writes may get lost."""

    async def read(call: Call) -> dict[str, bool]:
        provider = providers.get()
        is_for_undo = call.step.key != call.key

        def look() -> bool:
            is_shown = provider.search(call.key) is not None
            if is_for_undo and provider.find(call.key) and not is_shown:
                # The undo sees nothing to do. Only a later check notices the change, and no undo waits for that.
                provider.unordered.add(call.key)
            return is_shown

        return {"changed": await provider.request(call.step.key, look, latest=4, refusable=False)}

    async def write(call: Call) -> None:
        assert call.value == {"changed": False}
        provider = providers.get()
        undo = partial(provider.undo, call.key, keyed=False, tombstone=False)
        await provider.request(call.undo_key, undo, latest=4, refusable=False)

    async def sets(_call: Call) -> dict[str, bool]:
        return {"changed": True}

    options = AllOptions(read=read, write=write, sets=sets)
    classifier = OutcomeClassifier(tool.effect, options, _ResultsOfUpdates(Made), content_of)
    reader = ObjectReader(classifier.callback("read", read), None)
    return _without_locks(with_restore(replace(tool, locks=("object",)), reader, write, options, classifier))


def _without_locks(tool: ToolSpec) -> ToolSpec:
    """No two calls share an object, so a step's key names it, and the simulation needs no table of locks."""
    assert tool.tracking
    read_before = tool.tracking.before
    assert read_before

    async def before(step: StepContext, args: BaseModel) -> ObjectSnapshot:
        return await read_before(step.model_copy(update={"locks": (step.step_key,)}), args)

    return replace(tool, locks=(), tracking=replace(tool.tracking, before=before))


PENDING = (
    _finishing_later(_tool("sim_authorize")),
    _finishing_later(_tool("sim_build", fenced=False)),
    _finishing_later(_tool("sim_transfer", keyed=False, fenced=False)),
)
OUTBOX = (
    replace(_tool("sim_mail", EffectKind.IRREVERSIBLE), outbox=True),
    replace(_finishing_later(_tool("sim_post", EffectKind.IRREVERSIBLE)), outbox=True),
)
BEHIND_GATEWAYS = (
    _tool("sim_open_ticket", keyed=False, fenced=False, gateway=True),
    _tool("sim_order", fenced=False, remembered=True, gateway=True),
    _tool("sim_subscribe", probed=False, fenced=False, remembered=True, gateway=True),
)
REVERSIBLE = (
    _tool("sim_reserve"),
    _tool("sim_provision", slow=True),
    _tool("sim_book", fenced=False),
    replace(_tool("sim_hold", probed=False), independent_undo=True),
    _tool(REFUSES_UNDOS),
    _tool("sim_charge", probed=False, fenced=False, remembered=True),
    _tool("sim_rent", probed=False, fenced=False),
    _tool("sim_enrol", keyed=False, fenced=False),
    _tool("sim_write", keyed=False, probed=False, fenced=False),
    _restorable(_tool("sim_update", keyed=False, fenced=False)),
    _tool("sim_look_up", EffectKind.READ),
    _tool("sim_search", EffectKind.READ, slow=True),
    *PENDING,
    *BEHIND_GATEWAYS,
)
NOTIFY = _tool("sim_notify", EffectKind.IRREVERSIBLE)
PAGE = _tool("sim_page", EffectKind.IRREVERSIBLE, keyed=False, fenced=False, gateway=True)
TEXT = _tool("sim_text", EffectKind.IRREVERSIBLE, keyed=False, fenced=False)
TOOLS = Toolset(*REVERSIBLE, *OUTBOX, NOTIFY, PAGE, TEXT)


def is_recoverable(tool: ToolSpec) -> bool:
    """Whether a call of a tool can be resolved after any transient fault. A pending call may fail by itself."""
    is_pending = tool in PENDING or tool.name == "sim_post"
    return not is_pending and (tool.repeatable or tool.probe is not None)


def kind_of(name: str) -> str:
    """What a tool's provider offers, in words."""
    tool = TOOLS[name]
    if name == "sim_post":
        return "irreversible, pending; may miss its deadline"
    if tool.undo is None or name == REFUSES_UNDOS:
        return "may refuse the undo" if tool.undo else tool.effect.value
    offers = {"key": tool.idempotent, "probe": tool.probe, "fence": tool.fenced, "pending": tool in PENDING}
    return ", ".join(what for what, offered in offers.items() if offered) or "no key, no probe"
