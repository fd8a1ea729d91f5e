"""Tools of the servers behind the gateway as steps of a saga: call, undo and probe by their rules."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Protocol

from pydantic import Field

from countermand.saga.audit.entries import digest
from countermand.saga.model.errors import ToolError, ToolRefused, ToolUnavailable
from countermand.saga.model.ijson import map_texts
from countermand.saga.model.money import Money
from countermand.saga.model.retries import UNDO_POLICY, CallPolicy
from countermand.saga.model.sizes import LARGEST_MAX_BYTES, json_bytes, truncated
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import (
    JSON_OBJECT,
    Effect,
    Frozen,
    JsonObject,
    Principal,
    ProbeAnswer,
    Probed,
    StepContext,
    Undone,
)
from countermand.servers.gateway.answers import Answer
from countermand.servers.gateway.expressions import Unresolved, fill
from countermand.servers.gateway.restoring.base import Reader, Restorer
from countermand.servers.gateway.restoring.presets import reader_of
from countermand.servers.gateway.restoring.templates import UNREADABLE
from countermand.servers.gateway.rules import Price, Template, ToolRule, is_landed

if TYPE_CHECKING:  # Each worker loads this module, and MCP's modules would take a third of its start.
    from countermand.servers.gateway.link import Request

_MARGIN = 5.0
"""Seconds that an activity may take in addition to the calls that it makes."""


Roots = tuple[str, ...]
"""The URIs of a client's roots."""


class CallArgs(Frozen):
    """The arguments of a call, the state that it overwrites, and the roots under which it runs and is undone."""

    arguments: JsonObject
    before: JsonObject = Field(default={}, exclude_if=lambda before: not before)
    roots: Roots = Field(default=(), exclude_if=lambda roots: not roots)


class Progress(Protocol):
    """Receives a call's progress: the amount done, the total if known, and a message."""

    async def __call__(self, progress: float, total: float | None, message: str | None) -> None:
        """The call has progressed."""
        ...


class Server(Protocol):
    """A server behind the gateway; see ``foreign.ForeignServer``."""

    overwriting: asyncio.Lock

    async def call(self, tool: str, args: JsonObject, *, seconds: float, progress: Progress) -> JsonObject:
        """Call a tool and return the complete result, as on the wire."""
        ...

    async def pass_on(self, request: "Request") -> JsonObject:
        """Pass on a request that only reads, and return the complete result, as on the wire."""
        ...


Servers = dict[str, Callable[[Roots], Server]]
"""The servers that a gateway's worker is connected to at the moment, by name and roots."""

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
    forward, undo = (timedelta(seconds=times * rule.seconds + _MARGIN) for times in (4 if rule.overwrites else 2, 6))
    return Tool(
        name=rule.name,
        description=rule.name,
        effect=rule.effect or Effect.IRREVERSIBLE,
        args=CallArgs,
        result=Answer,
        forward=calls.forward,
        undo=calls.described_undo() if rule.has_undo else None,
        undo_name=f"{rule.name}.undo" if rule.has_undo else None,
        probe=calls.probe if (rule.probe or rule.preset) and rule.effect is not Effect.READ else None,
        policy=CallPolicy(start_to_close=forward),
        undo_policy=UNDO_POLICY.model_copy(update={"start_to_close": undo}),
        on_failure="continue" if rule.effect is Effect.READ else "rollback",
        approval=rule.approval,
        locks=tuple(template.replace("{", "{arguments.") for template in rule.locks),
        outbox=rule.outbox,
        idempotent=rule.key is not None,
        undoes_by_key=rule.undoes_by_key,
        rejects_late_calls=rule.rejects_late_calls,
        late_calls_within=timedelta(seconds=rule.seconds),
        price=partial(_price, rule.price) if rule.price else None,
        untrusted_output=rule.untrusted_output,
        trusted_fields=rule.trusted_fields,
        sensitive=rule.sensitive,
        owns=calls.owns if rule.owns else None,
        owner_kinds=dict.fromkeys(rule.owns, ()),
        argument_ids=rule.argument_ids,
        result_ids=rule.result_ids,
        max_bytes=LARGEST_MAX_BYTES,
        dynamic=True,
    )


def steps_of(
    rules: Iterable[ToolRule], servers: Servers | None = None, report: Report = _ignore
) -> dict[str, ForeignTool]:
    """The tools that calls by these rules can run as, by name."""
    variants = (variant for rule in rules for variant in ((rule, rule.as_final()) if rule.overwrites else (rule,)))
    return {rule.name: as_step(rule, servers, report) for rule in variants}


async def _price(price: Price, args: CallArgs) -> Money:
    return price.of(args.arguments)


def server_named(servers: Servers, name: str, roots: Roots) -> Server:
    """A connected server. Raises ``ToolRefused`` if there is none of that name."""
    if name not in servers:
        raise ToolRefused(f"the gateway has no server {name!r}: add it to gateway.yaml and restart the gateway")
    return servers[name](roots)


class _Calls:
    """The functions of one tool."""

    def __init__(self, rule: ToolRule, servers: Servers, report: Report) -> None:
        self._rule = rule
        self._servers = servers
        self._report = report

    async def forward(self, call: StepContext, args: CallArgs) -> Answer:
        """Call the tool, unless the state that it overwrites has changed since it was read."""
        if not args.before and not self._rule.preset:
            return self._checked(await self._do(call, args))
        reader = self._reader(call, args)
        async with self._server(args).overwriting:
            if call.attempt == 1 and await _state_or_none(reader) != args.before:
                raise ToolRefused("not run: what it overwrites has changed meanwhile, or can't be read: check it first")
            answer = await self._do(call, args)
            if answer.is_error and self._rule.preset and await _state_or_none(reader) == args.before:
                raise ToolRefused(answer.text)
            self._checked(answer)
            # Any other server may normalize what it stores.
            after = (self._rule.preset and reader.expected(args.before)) or await _state_or_none(reader)
        if self._rule.preset and json_bytes(answer.answer) > LARGEST_MAX_BYTES // 2:
            # The diff of a long line: a result that can't be recorded would leave the call in doubt.
            answer = Answer.model_validate({"answer": map_texts(answer.answer, truncated)})
        return answer.model_copy(update={"after": digest(after)})

    async def _do(self, call: StepContext, args: CallArgs) -> Answer:
        key: JsonObject = {self._rule.key: call.key} if self._rule.key else {}
        return await self._send(call, args, self._rule.do, args.arguments | key)

    def _checked(self, answer: Answer) -> Answer:
        """Raise for an error. That of a tool that only reads is a result like any other."""
        if not answer.is_error or self._rule.effect is Effect.READ:
            return answer
        if self._rule.errors == "refused":
            raise ToolRefused(answer.text)
        # It may be the server's own timeout, whose request lands after any probe.
        raise ToolUnavailable(f"{answer.text} (it is unknown whether the call had an effect)")

    def described_undo(self) -> Callable[[StepContext, CallArgs, Answer | None], Awaitable[Undone]]:
        """The undo, with a description for those who approve the call."""

        async def undo(call: StepContext, args: CallArgs, result: Answer | None) -> Undone:
            return await self.undo(call, args, result)

        undo.__doc__ = f"Call {self._rule.undo.tool}." if self._rule.undo else "Restore what it overwrites."
        return undo

    async def undo(self, call: StepContext, args: CallArgs, result: Answer | None) -> Undone:
        """Undo the call: compare, restore, and check the result."""
        if not args.before and not self._rule.preset:
            return await self._call_undo(call, args, result)
        reader = self._reader(call, args)
        after = (result and result.after) or digest(reader.expected(args.before))
        unchanged = after == digest(args.before)
        if unchanged and self._rule.preset:
            return Undone(effective=False, detail="the call changed nothing")
        async with self._server(args).overwriting:
            current = await reader.read()
            # An undo by key also keeps a late call out.
            if current == args.before and not unchanged and not self._rule.undoes_by_key:
                return Undone(effective=False, detail="it is already as it was")
            if current != args.before and digest(current) != after:
                raise _conflict(args, current)
            if isinstance(reader, Restorer):
                await reader.restore(args.before, current)
            else:
                await self._call_undo(call, args, result)
            if await reader.read() != args.before:
                raise ToolRefused(f"the undo ran, but {_subject(args)} is not as it was before the call")
        return Undone(effective=True)

    async def _call_undo(self, call: StepContext, args: CallArgs, result: Answer | None) -> Undone:
        rule = self._rule
        if rule.undo is None:
            raise ToolRefused(f"{rule.name} has no undo in gateway.yaml any more: add it and restart the gateway")
        answer = await self._send_or_retry(call, args, rule.undo.tool, self._filled(rule.undo, call, args, result))
        if answer.is_error:
            if (await self.probe(call, args)).answer is ProbeAnswer.NOT_LANDED:
                return Undone(effective=False, detail="there was nothing left to undo")
            raise ToolUnavailable(f"{rule.undo.tool}: {answer.text}")
        return Undone(effective=True)

    async def probe(self, call: StepContext, args: CallArgs) -> Probed[Answer]:
        """Ask the server whether the call landed."""
        if self._rule.preset:
            reader = self._reader(call, args)
            current = await reader.read()
            if current not in (args.before, reader.expected(args.before)):
                raise ToolRefused(f"{_subject(args)} has changed, by this call or by another party: check it")
            return Probed(ProbeAnswer.NOT_LANDED if current == args.before else ProbeAnswer.LANDED)
        probe = self._rule.probe
        if probe is None:
            return Probed(ProbeAnswer.UNKNOWN)
        answer = await self._send_or_retry(call, args, probe.tool, self._filled(probe, call, args, None))
        if answer.is_error:
            # It may mean "not found", or that the server's database is down.
            return Probed(ProbeAnswer.UNKNOWN)
        try:
            landed = probe.landed is None or is_landed(fill(probe.landed, {"result": answer.data, "text": answer.text}))
        except Unresolved:
            landed = False
        return Probed(ProbeAnswer.LANDED, answer) if landed else Probed(ProbeAnswer.NOT_LANDED)

    async def owns(self, principal: Principal, claimed: str, _returned: Sequence[str]) -> bool:
        """Ask the server whether an id is the principal's."""

        async def ignore(progress: float, total: float | None, message: str | None) -> None:
            pass

        kind, _, id_ = claimed.partition("/")
        question: JsonObject = {"id": id_, "user": principal.user, "tenant": principal.tenant}
        server = server_named(self._servers, self._rule.server, ())
        answer = await server.call(self._rule.owns[kind], question, seconds=self._rule.seconds, progress=ignore)
        return Answer(answer=answer).text == "true"

    def _reader(self, call: StepContext, args: CallArgs) -> Reader:
        return reader_of(self._rule, args.arguments, partial(self._send_or_retry, call, args))

    def _server(self, args: CallArgs) -> Server:
        return server_named(self._servers, self._rule.server, args.roots)

    async def _send_or_retry(self, call: StepContext, args: CallArgs, tool: str, given: JsonObject) -> Answer:
        try:
            return await self._send(call, args, tool, given)
        except NotReached as error:
            raise ToolUnavailable(str(error)) from error

    async def _send(self, call: StepContext, args: CallArgs, tool: str, given: JsonObject) -> Answer:
        async def report(progress: float, total: float | None, message: str | None) -> None:
            await self._report(call, progress, total, message)

        return Answer(answer=await self._server(args).call(tool, given, seconds=self._rule.seconds, progress=report))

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
    return known | args.before | ({"result": result.data, "text": result.text} if result else {})


async def _state_or_none(reader: Reader) -> JsonObject | None:
    try:
        return await reader.read()
    except ToolError:
        return None


def _subject(args: CallArgs) -> str:
    """What a call has changed, for a message."""
    return str(args.arguments.get("path") or args.arguments.get("destination") or "what it wrote")


def _conflict(args: CallArgs, current: JsonObject) -> ToolRefused:
    why = f"can't be read ({current[UNREADABLE]})" if UNREADABLE in current else "may have been changed since the call"
    return ToolRefused(f"{_subject(args)} {why}; nothing was restored")
