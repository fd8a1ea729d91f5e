"""``check_tool``: holds the tools that we ship to their contract, by the ledgers of our simulators.

Users have ``check``, which needs no ledger. This calls a tool's functions directly, so it is fast, and sees each key.
"""

import asyncio
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from enum import StrEnum
from typing import NamedTuple, Protocol, override

from pydantic import BaseModel

from countermand.saga.model.errors import ToolError, ToolUnavailable
from countermand.saga.model.idempotency_keys import of_same_step, undo_key_of
from countermand.saga.model.tool_spec import DeclaredTool, ToolSpec
from countermand.saga.model.types import EffectKind, FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from tests.support.finishing import finish_call, poll
from tests.support.keys import step_context


class Happened(NamedTuple):
    """One effect in a downstream's ledger.

    Attributes:
        key: The idempotency key that it was sent with, if any.
        direction: ``do`` for a call, ``undo`` for its undo.
    """

    key: str | None
    direction: str


class Downstream(Protocol):
    """The system that a tool acts on, read from its own records and not through the tool."""

    async def effects(self) -> Sequence[tuple[str | None, str]]:
        """All effects since the system was created, oldest first."""
        ...

    async def snapshot(self) -> object:
        """The current state. Two snapshots are equal exactly if the same effects are active."""
        ...

    def outage(self) -> AbstractAsyncContextManager[None] | None:
        """Make the downstream unavailable inside the context; None if that is impossible."""
        ...


class Rule(StrEnum):
    """The rules of the tool contract. Each member's value states its rule."""

    ANSWERS = "a call succeeds while the downstream is available"
    READ_ONLY = "a read has no effect"
    HAS_EFFECT = "a forward call has an effect"
    USES_KEY = "a forward call sends call.key and no key of its own"
    DUPLICATE_FORWARD = "a duplicate forward call has no second effect"
    UNDOES = "an undo takes effect and reports it"
    DUPLICATE_UNDO = "a duplicate undo has no second effect"
    UNDO_BEFORE_DO = "an undo of a call that never happened is a no-op and reports it"
    DO_AFTER_UNDO = "a forward call that arrives after its undo is refused"
    SECOND_CHECK = "a forward call that arrives after its undo is removed by the next undo"
    OWN_EFFECT = "a probe, and an undo without a result, ignore the same call of another party"
    RESTORES = "an undo restores the previous state"
    PROBE_LANDED = "a probe of a call that landed returns landed and its result"
    PROBE_NOT_LANDED = "a probe of a call that never happened returns not landed"
    PROBE_UNDONE = "a probe of a call that was undone returns not landed"
    PROBE_UNKNOWN = "a probe returns unknown or raises ToolUnavailable while the downstream is unavailable"


class Finding(FrozenModel):
    """A violation of the tool contract, found by ``check_tool``.

    Attributes:
        tool: The tool's name.
        rule: The rule that it breaks.
        seen: What was observed.
    """

    tool: str
    rule: Rule
    seen: str

    @override
    def __str__(self) -> str:
        return f"tool {self.tool!r} breaks the rule {self.rule.value!r}: {self.seen}"


async def check_tool[ArgsT: BaseModel, ResultT: BaseModel](
    tool: DeclaredTool[ArgsT, ResultT], sample: Callable[[], Awaitable[ArgsT]], downstream: Downstream
) -> list[Finding]:
    """Call a tool in every way a saga may call it, and compare with the downstream's ledger.

    Args:
        tool: The tool; its functions are called directly, without Temporal.
        sample: Prepares the downstream for one scenario and returns the call's arguments. Called up to seven times.
        downstream: The system that the tool acts on.

    Returns:
        The broken rules; empty if the tool keeps the contract.
    """
    tool = tool.declaration
    findings: list[Finding] = []
    scenarios: list[Callable[[_Case[ArgsT, ResultT]], Awaitable[None]]] = [_read]
    if tool.effect is not EffectKind.READ:
        scenarios = [_duplicate_forward, _probe_before, _outage, _another_party]
    if tool.undo is not None:
        scenarios += [_undone, _undone_without_result, _undo_before_do] if tool.undoes_by_key else [_undone]
    for scenario in scenarios:
        case = _Case(tool, await sample(), downstream)
        await case.begin()
        try:
            await scenario(case)
        except Exception as error:  # noqa: BLE001 - any error is a finding
            case.find(Rule.ANSWERS, f"{scenario.__name__.strip('_')} raised {type(error).__name__}: {error}")
        findings += [finding for finding in case.findings if finding not in findings]
    return findings


@dataclass
class _Case[ArgsT: BaseModel, ResultT: BaseModel]:
    """One step, and the state of the downstream before it."""

    tool: ToolSpec[ArgsT, ResultT]
    args: ArgsT
    downstream: Downstream
    before: object = None
    seen: int = 0
    saga_id: str = field(default_factory=lambda: f"contract-{uuid.uuid4().hex[:12]}")
    findings: list[Finding] = field(default_factory=list)

    async def begin(self) -> None:
        self.before = await self.downstream.snapshot()
        self.seen = len(await self.downstream.effects())

    def find(self, rule: Rule, seen: str) -> None:
        self.findings.append(Finding(tool=self.tool.name, rule=rule, seen=seen))

    def call(self, attempt: int = 1) -> StepContext:
        return step_context(self.saga_id).model_copy(update={"attempt": attempt})

    async def forward(self, attempt: int = 1) -> ResultT:
        return await finish_call(self.tool, self.call(attempt=attempt), self.args)

    async def undo(self, result: ResultT | None, suffix: str = "") -> UndoResult:
        if (undo := self.tool.undo) is None:
            raise TypeError("the tool has no compensation")
        call = self.call().model_copy(update={"key": undo_key_of(self.call().key, suffix)})
        return await poll(lambda pending: undo(call.model_copy(update={"undo_reference": pending}), self.args, result))

    async def probe(self) -> ProbeResult[ResultT]:
        if self.tool.probe is None:
            return ProbeResult(ProbeAnswer.UNKNOWN)
        return await self.tool.probe(self.call(), self.args)

    async def new(self) -> list[Happened]:
        """The effects since the last call of this method."""
        effects = [Happened(*effect) for effect in await self.downstream.effects()]
        unseen, self.seen = effects[self.seen :], len(effects)
        return unseen

    async def check_restored(self) -> None:
        after = await self.downstream.snapshot()
        if after != self.before:
            self.find(Rule.RESTORES, f"before the call {self.before!r}, after its undo {after!r}")

    async def check_refused(self) -> None:
        """A late attempt: a forward call arrives after its undo."""
        if not self.tool.fenced:
            return
        try:
            await self.forward(attempt=2)
        except ToolError:
            # A tool without a probe may not distinguish a refusal from another error; the ledger decides below.
            pass
        else:
            self.find(Rule.DO_AFTER_UNDO, "the call succeeded")
        if late := await self.new():
            self.find(Rule.DO_AFTER_UNDO, f"the call took effect: {_shown(late)}")


async def _read[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    await case.forward()
    if effects := await case.new():
        case.find(Rule.READ_ONLY, f"it had {_shown(effects)}")
    if await case.downstream.snapshot() != case.before:
        case.find(Rule.READ_ONLY, "the downstream's state changed")


async def _duplicate_forward[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    result = await case.forward()
    effects = await case.new()
    if not effects:
        case.find(Rule.HAS_EFFECT, "the downstream's ledger has no new effect: should the tool be declared as a read?")
    if case.tool.idempotent:
        await _check_key(case, effects)
    probed = await case.probe()
    if probed.answer is ProbeAnswer.NOT_LANDED and not case.tool.fenced:
        # A probe may lag behind for as long as the tool declares.
        await asyncio.sleep(case.tool.visible_within.total_seconds())
        probed = await case.probe()
    # Without a probe the answer is always unknown; then the undo must work without the result.
    if probed.answer is ProbeAnswer.NOT_LANDED or (probed.answer is ProbeAnswer.LANDED and probed.result != result):
        case.find(Rule.PROBE_LANDED, f"the call returned {result!r}, the probe {probed.answer}, {probed.result!r}")


async def _check_key[ArgsT: BaseModel, ResultT: BaseModel](
    case: _Case[ArgsT, ResultT], effects: Sequence[Happened]
) -> None:
    key = case.call().key
    if minted := [effect for effect in effects if effect.key is None or not of_same_step(effect.key, key)]:
        case.find(Rule.USES_KEY, f"call.key was {key!r}, the downstream got {_shown(minted)}")
    try:
        await case.forward(attempt=2)
    except ToolUnavailable:
        # If the downstream can't be asked whether a message was sent, a repeated call must not send it again.
        if case.tool.effect is not EffectKind.IRREVERSIBLE:
            raise
    if again := await case.new():
        case.find(Rule.DUPLICATE_FORWARD, f"the second attempt had {_shown(again)}")


async def _probe_before[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    probed = await case.probe()
    if probed.answer is ProbeAnswer.LANDED:
        case.find(Rule.PROBE_NOT_LANDED, f"the probe returned {probed.answer}, {probed.result!r}")
    if effects := await case.new():
        case.find(Rule.READ_ONLY, f"its probe had {_shown(effects)}")


async def _outage[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    outage = case.downstream.outage()
    if outage is None:
        return
    await case.forward()
    async with outage:
        try:
            probed = await case.probe()
        except ToolUnavailable:
            return
    if probed.answer is not ProbeAnswer.UNKNOWN:
        case.find(Rule.PROBE_UNKNOWN, f"the probe returned {probed.answer}")


async def _undone[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    await _check_undo(case, await case.forward())


async def _undone_without_result[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    """The call landed, but its outcome is unknown to the saga."""
    await case.forward()
    await _check_undo(case, None)


async def _check_undo[ArgsT: BaseModel, ResultT: BaseModel](
    case: _Case[ArgsT, ResultT], result: ResultT | None
) -> None:
    given = "with the result" if result is not None else "without the result"
    await case.new()
    undone = await case.undo(result)
    undid = [effect for effect in await case.new() if effect.direction == "undo"]
    if not undid or not undone.effective:
        case.find(Rule.UNDOES, f"{given}, it reported effective={undone.effective} and had {_shown(undid)}")
    await case.undo(result)
    if again := await case.new():
        case.find(Rule.DUPLICATE_UNDO, f"{given}, the second undo had {_shown(again)}")
    if (probed := await case.probe()).answer is ProbeAnswer.LANDED:
        case.find(Rule.PROBE_UNDONE, f"{given}, the probe returned {probed.answer}, {probed.result!r}")
    await case.check_restored()
    await case.check_refused()


async def _undo_before_do[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    undone = await case.undo(None)
    if (effects := await case.new()) or undone.effective:
        case.find(Rule.UNDO_BEFORE_DO, f"it reported effective={undone.effective} and had {_shown(effects)}")
    await case.check_restored()
    await (case.check_refused() if case.tool.fenced else _lands_late(case, undone))


async def _lands_late[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT], first: UndoResult) -> None:
    """The provider may accept a call after its undo; the second check then has to remove it."""
    with suppress(ToolError):
        await case.forward()
    await case.undo(None, "" if first.effective else ":again")
    if (after := await case.downstream.snapshot()) != case.before:
        case.find(Rule.SECOND_CHECK, f"before the call {case.before!r}, after the second undo {after!r}")


async def _another_party[ArgsT: BaseModel, ResultT: BaseModel](case: _Case[ArgsT, ResultT]) -> None:
    """Somebody else made the same call, and this step's call never arrived."""
    await _Case(case.tool, case.args, case.downstream).forward()
    await case.begin()
    if (probed := await case.probe()).answer is ProbeAnswer.LANDED:
        case.find(Rule.OWN_EFFECT, f"the probe returned the other party's {probed.result!r}")
    if case.tool.undo and case.tool.undoes_by_key:
        with suppress(ToolError):
            await case.undo(None)
        if await case.downstream.snapshot() != case.before:
            case.find(Rule.OWN_EFFECT, f"the undo had {_shown(await case.new())}")


def _shown(effects: Sequence[Happened]) -> str:
    return ", ".join(f"{effect.direction} under the key {effect.key!r}" for effect in effects) or "no effect"
