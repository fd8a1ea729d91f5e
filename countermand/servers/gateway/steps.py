"""Tools of the servers behind the gateway as steps of a saga: call, undo and probe by their rules."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Protocol

from pydantic import Field, JsonValue, ValidationError

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.retries import UNDO_POLICY, CallPolicy
from countermand.saga.model.sizes import LARGEST_MAX_BYTES
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import (
    JSON_OBJECT,
    Effect,
    Frozen,
    JsonObject,
    Money,
    ProbeAnswer,
    Probed,
    StepContext,
    Undone,
)
from countermand.servers.gateway.expressions import Unresolved, fill
from countermand.servers.gateway.rules import Price, Template, ToolRule, is_landed

if TYPE_CHECKING:  # Each worker loads this module, and MCP's modules would take a third of its start.
    from countermand.servers.gateway.link import Request

_MARGIN = 5.0
"""Seconds that an activity may take in addition to the calls that it makes."""


class Answer(Frozen):
    """What a server returned: MCP's ``CallToolResult`` as on the wire."""

    answer: JsonObject

    @property
    def is_error(self) -> bool:
        """Whether the tool reported an error."""
        return self.answer.get("isError") is True

    @property
    def text(self) -> str:
        """The result's text."""
        blocks = self.answer.get("content")
        texts = [block.get("text") for block in blocks if isinstance(block, dict)] if isinstance(blocks, list) else []
        return "\n".join(text for text in texts if isinstance(text, str))

    @property
    def data(self) -> JsonValue:
        """The result's structured content; for a server that returns JSON as text, that JSON."""
        if "structuredContent" in self.answer:
            return self.answer["structuredContent"]
        try:
            return JSON_OBJECT.validate_json(self.text)
        except ValidationError:
            return {}


class CallArgs(Frozen):
    """The arguments of a call, and what was read before it for its undo."""

    arguments: JsonObject
    before: Answer | None = Field(default=None, exclude_if=lambda before: before is None)


class Progress(Protocol):
    """Receives a call's progress: the amount done, the total if known, and a message."""

    async def __call__(self, progress: float, total: float | None, message: str | None) -> None:
        """The call has progressed."""
        ...


class Server(Protocol):
    """A server behind the gateway; see ``foreign.ForeignServer``."""

    async def call(self, tool: str, args: JsonObject, *, seconds: float, progress: Progress) -> JsonObject:
        """Call a tool and return the complete result, as on the wire."""
        ...

    async def pass_on(self, request: "Request") -> JsonObject:
        """Pass on a request that only reads, and return the complete result, as on the wire."""
        ...


Servers = dict[str, Server]
"""The servers that a gateway's worker is connected to at the moment, by name."""

ForeignTool = Tool[CallArgs, Answer]
Report = Callable[[StepContext, float, float | None, str | None], Awaitable[None]]
"""Receives the progress of a call."""


class NotReached(ToolRefused):
    """The server is down, or has forgotten the session: the request did not run, and a later one may."""


async def _ignore(_call: StepContext, _done: float, _total: float | None, _message: str | None) -> None:
    pass


def as_step(rule: ToolRule, servers: Servers | None = None, report: Report = _ignore) -> ForeignTool:
    """A tool of a server behind the gateway, as the saga's executor runs it; only a worker has ``servers``."""
    calls = _Calls(rule, {} if servers is None else servers, report)
    # Each request may first wait for a lost connection. An undo may probe before and after it.
    forward, undo = (timedelta(seconds=times * rule.seconds + _MARGIN) for times in (2, 6))
    return Tool(
        name=rule.name,
        description=rule.name,
        effect=rule.effect or Effect.IRREVERSIBLE,
        args=CallArgs,
        result=Answer,
        forward=calls.forward,
        undo=calls.described_undo() if rule.undo else None,
        undo_name=f"{rule.name}.undo" if rule.undo else None,
        probe=calls.probe if rule.probe and rule.effect is not Effect.READ else None,
        policy=CallPolicy(start_to_close=forward),
        undo_policy=UNDO_POLICY.model_copy(update={"start_to_close": undo}),
        on_failure="continue" if rule.effect is Effect.READ else "rollback",
        approval=rule.approval,
        idempotent=rule.key is not None,
        undoes_by_key=rule.undoes_by_key,
        rejects_late_calls=rule.rejects_late_calls,
        late_calls_within=timedelta(seconds=rule.seconds),
        price=partial(_price, rule.price) if rule.price else None,
        untrusted_output=rule.untrusted_output,
        argument_ids=rule.argument_ids,
        result_ids=rule.result_ids,
        max_bytes=LARGEST_MAX_BYTES,
        dynamic=True,
    )


async def _price(price: Price, args: CallArgs) -> Money:
    return price.of(args.arguments)


def server_named(servers: Servers, name: str) -> Server:
    """A connected server. Raises ``ToolRefused`` if there is none of that name."""
    if name not in servers:
        raise ToolRefused(f"the gateway has no server {name!r}: add it to gateway.yaml and restart the gateway")
    return servers[name]


class _Calls:
    """The functions of one tool."""

    def __init__(self, rule: ToolRule, servers: Servers, report: Report) -> None:
        self._rule = rule
        self._servers = servers
        self._report = report

    async def forward(self, call: StepContext, args: CallArgs) -> Answer:
        """Call the tool. An error of a tool that only reads is a result like any other."""
        rule = self._rule
        given = args.arguments | ({rule.key: call.key} if rule.key else {})
        answer = await self._send(call, rule.do, given)
        if not answer.is_error or rule.effect is Effect.READ:
            return answer
        if rule.errors == "refused":
            raise ToolRefused(answer.text)
        # It may be the server's own timeout, whose request lands after any probe.
        raise ToolUnavailable(f"{answer.text} (it is unknown whether the call had an effect)")

    def described_undo(self) -> Callable[[StepContext, CallArgs, Answer | None], Awaitable[Undone]]:
        """The undo, with a description for those who approve the call."""

        async def undo(call: StepContext, args: CallArgs, result: Answer | None) -> Undone:
            return await self.undo(call, args, result)

        undo.__doc__ = f"Call {self._rule.undo.tool}." if self._rule.undo else None
        return undo

    async def undo(self, call: StepContext, args: CallArgs, result: Answer | None) -> Undone:
        """Undo the call with the tool that its rule names."""
        rule = self._rule
        if rule.undo is None:
            raise ToolRefused(f"{rule.name} has no undo in gateway.yaml any more: add it and restart the gateway")
        answer = await self._send_or_retry(call, rule.undo.tool, self._filled(rule.undo, call, args, result))
        if answer.is_error:
            if (await self.probe(call, args)).answer is ProbeAnswer.NOT_LANDED:
                return Undone(effective=False, detail="there was nothing left to undo")
            raise ToolUnavailable(f"{rule.undo.tool}: {answer.text}")
        return Undone(effective=True)

    async def probe(self, call: StepContext, args: CallArgs) -> Probed[Answer]:
        """Ask the server whether the call landed."""
        probe = self._rule.probe
        if probe is None:
            return Probed(ProbeAnswer.UNKNOWN)
        answer = await self._send_or_retry(call, probe.tool, self._filled(probe, call, args, None))
        if answer.is_error:
            # It may mean "not found", or that the server's database is down.
            return Probed(ProbeAnswer.UNKNOWN)
        try:
            landed = probe.landed is None or is_landed(fill(probe.landed, {"result": answer.data, "text": answer.text}))
        except Unresolved:
            landed = False
        return Probed(ProbeAnswer.LANDED, answer) if landed else Probed(ProbeAnswer.NOT_LANDED)

    async def _send_or_retry(self, call: StepContext, tool: str, args: JsonObject) -> Answer:
        try:
            return await self._send(call, tool, args)
        except NotReached as error:
            raise ToolUnavailable(str(error)) from error

    async def _send(self, call: StepContext, tool: str, args: JsonObject) -> Answer:
        async def report(progress: float, total: float | None, message: str | None) -> None:
            await self._report(call, progress, total, message)

        server = server_named(self._servers, self._rule.server)
        return Answer(answer=await server.call(tool, args, seconds=self._rule.seconds, progress=report))

    def _filled(self, template: Template, call: StepContext, args: CallArgs, result: Answer | None) -> JsonObject:
        """The arguments of an undo or a probe.

        Raises:
            ToolRefused: They refer to a result that was lost: another attempt would not find it either.
        """
        try:
            return JSON_OBJECT.validate_python(fill(template.args, values(call, args, result)))
        except Unresolved as error:
            raise ToolRefused(f"{template.tool} can't be called: {error}") from error


def values(call: StepContext, args: CallArgs, result: Answer | None) -> JsonObject:
    """What references are filled from."""
    undo_key = f"{call.key}:undo" if call.key == call.step_key else call.key
    known: JsonObject = {"args": args.arguments, "key": call.step_key, "undo_key": undo_key}
    for name, answer in (("result", result), ("before", args.before)):
        if answer is not None:
            known[name] = answer.data
            known["text" if name == "result" else "before_text"] = answer.text
    return known
