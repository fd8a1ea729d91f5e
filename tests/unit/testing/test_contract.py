"""``check_tool`` finds every planted defect, and nothing in a correct tool."""

import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import override

import pytest

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, FrozenModel, ProbeAnswer, ProbeResult, StepContext, UndoResult
from tests.support.contract import Finding, Happened, Rule, check_tool


class PutLabel(FrozenModel):
    shelf: str
    text: str


class Label(FrozenModel):
    shelf: str
    text: str


class Shelves:
    """A correct downstream in memory; each subclass has one defect."""

    def __init__(self) -> None:
        self.labels = {"A": "books"}
        self.ledger: list[Happened] = []
        self.results: dict[str, Label] = {}
        self.before: dict[str, str | None] = {}
        self.tombstones: set[str] = set()
        self.down = False

    # -- the tool's functions ---------------------------------------------------------------------------------------

    async def forward(self, call: StepContext, args: PutLabel) -> Label:
        """Put a label on a shelf."""
        self.check_available()
        if call.step_key in self.tombstones:
            raise ToolRefused("that call was undone")
        if call.key not in self.results:
            self.put(call.key, args)
        return self.results[call.key]

    async def undo(self, call: StepContext, args: PutLabel, _result: Label | None) -> UndoResult:
        self.check_available()
        self.tombstones.add(call.step_key)
        if self.results.pop(call.step_key, None) is None:
            return UndoResult(effective=False)
        self.restore(call, args)
        return UndoResult(effective=True)

    async def probe(self, call: StepContext, _args: PutLabel) -> ProbeResult[Label]:
        self.check_available()
        found = self.results.get(call.step_key)
        return ProbeResult(ProbeAnswer.LANDED, found) if found else ProbeResult(ProbeAnswer.NOT_LANDED)

    # -- steps that subclasses override -----------------------------------------------------------------------------

    def check_available(self) -> None:
        if self.down:
            raise ToolUnavailable("the shelves are down")

    def put(self, key: str, args: PutLabel) -> None:
        self.before[key] = self.labels.get(args.shelf)
        self.labels[args.shelf] = args.text
        self.results[key] = Label(shelf=args.shelf, text=args.text)
        self.ledger.append(Happened(key, "do"))

    def restore(self, call: StepContext, args: PutLabel) -> None:
        previous = self.before.get(call.step_key)
        if previous is None:
            self.labels.pop(args.shelf, None)
        else:
            self.labels[args.shelf] = previous
        self.ledger.append(Happened(call.key, "undo"))

    # -- the Downstream protocol ------------------------------------------------------------------------------------

    async def effects(self) -> list[Happened]:
        return self.ledger

    async def snapshot(self) -> object:
        return dict(self.labels)

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        self.down = True
        yield
        self.down = False

    def tool(
        self, effect: EffectKind = EffectKind.COMPENSABLE, *, undo_by: UndoBy = UndoBy.FENCED_KEY
    ) -> ToolSpec[PutLabel, Label]:
        return ToolSpec(
            name="put_label",
            description="Put a label on a shelf.",
            effect=effect,
            args=PutLabel,
            result=Label,
            forward=self.forward,
            undo=self.undo if effect is EffectKind.COMPENSABLE else None,
            undo_name="take_label",
            probe=self.probe,
            idempotent=True,
            undo_by=undo_by,
        )


class WithoutTombstone(Shelves):
    @override
    async def undo(self, call: StepContext, args: PutLabel, _result: Label | None) -> UndoResult:
        undone = await super().undo(call, args, _result)
        self.tombstones.clear()
        return undone


class DeletesWhatExisted(Shelves):
    @override
    def restore(self, call: StepContext, args: PutLabel) -> None:
        super().restore(call, args)
        self.labels.pop(args.shelf, None)


class ProbeForgets(Shelves):
    @override
    async def probe(self, call: StepContext, _args: PutLabel) -> ProbeResult[Label]:
        self.check_available()
        return ProbeResult(ProbeAnswer.NOT_LANDED)


class ProbeInvents(Shelves):
    @override
    async def probe(self, call: StepContext, _args: PutLabel) -> ProbeResult[Label]:
        self.check_available()
        return ProbeResult(ProbeAnswer.LANDED, self.results.get(call.step_key) or Label(shelf="A", text="?"))


class ProbeIgnoresTheUndo(Shelves):
    @override
    async def probe(self, call: StepContext, args: PutLabel) -> ProbeResult[Label]:
        self.check_available()
        landed = call.step_key in self.before
        return (
            ProbeResult(ProbeAnswer.LANDED, Label(**args.model_dump()))
            if landed
            else ProbeResult(ProbeAnswer.NOT_LANDED)
        )


class ProbeGuesses(Shelves):
    @override
    async def probe(self, call: StepContext, _args: PutLabel) -> ProbeResult[Label]:
        return ProbeResult(ProbeAnswer.NOT_LANDED) if self.down else await super().probe(call, _args)


class InventsItsOwnKey(Shelves):
    @override
    async def forward(self, call: StepContext, args: PutLabel) -> Label:
        await super().forward(call.model_copy(update={"key": uuid.uuid4().hex}), args)
        return self.results.setdefault(call.step_key, Label(shelf=args.shelf, text=args.text))


class RepeatsTheEffect(Shelves):
    @override
    async def forward(self, call: StepContext, args: PutLabel) -> Label:
        label = await super().forward(call, args)
        if call.attempt > 1:
            self.ledger.append(Happened(call.key, "do"))
        return label


class UndoesTwice(Shelves):
    @override
    async def undo(self, call: StepContext, args: PutLabel, _result: Label | None) -> UndoResult:
        undone = await super().undo(call, args, _result)
        if not undone.effective and call.step_key in self.before:
            self.restore(call, args)
        return undone


class ReportsAnUndoOfNothing(Shelves):
    @override
    async def undo(self, call: StepContext, args: PutLabel, _result: Label | None) -> UndoResult:
        await super().undo(call, args, _result)
        return UndoResult(effective=True)


class ReportsAnUndoWithoutEffect(Shelves):
    @override
    def restore(self, call: StepContext, args: PutLabel) -> None:
        pass


class NeedsTheResult(Shelves):
    @override
    async def undo(self, call: StepContext, args: PutLabel, _result: Label | None) -> UndoResult:
        if _result is None:
            raise ValueError("no result")
        return await super().undo(call, args, _result)


PLANTED = [
    (WithoutTombstone, Rule.DO_AFTER_UNDO),
    (DeletesWhatExisted, Rule.RESTORES),
    (ProbeForgets, Rule.PROBE_LANDED),
    (ProbeInvents, Rule.PROBE_NOT_LANDED),
    (ProbeIgnoresTheUndo, Rule.PROBE_UNDONE),
    (ProbeGuesses, Rule.PROBE_UNKNOWN),
    (InventsItsOwnKey, Rule.USES_KEY),
    (RepeatsTheEffect, Rule.DUPLICATE_FORWARD),
    (UndoesTwice, Rule.DUPLICATE_UNDO),
    (ReportsAnUndoOfNothing, Rule.UNDO_BEFORE_DO),
    (ReportsAnUndoWithoutEffect, Rule.UNDOES),
    (NeedsTheResult, Rule.ANSWERS),
]


async def check(shelves: Shelves, tool: ToolSpec[PutLabel, Label] | None = None) -> list[Finding]:
    async def sample() -> PutLabel:
        shelves.labels = {"A": "books"}
        return PutLabel(shelf="A", text="maps")

    return await check_tool(tool or shelves.tool(), sample, shelves)


async def test_a_correct_tool_has_no_findings() -> None:
    assert await check(Shelves()) == []


@pytest.mark.parametrize(("planted", "rule"), PLANTED, ids=lambda given: getattr(given, "__name__", ""))
async def test_a_planted_defect_is_found_under_its_rule(planted: type[Shelves], rule: Rule) -> None:
    assert rule in [finding.rule for finding in await check(planted())]


async def test_only_the_broken_rule_is_reported() -> None:
    assert {finding.rule for finding in await check(DeletesWhatExisted())} == {Rule.RESTORES}


async def test_a_finding_names_the_tool_the_rule_and_the_observation() -> None:
    finding = (await check(DeletesWhatExisted()))[0]

    assert str(finding) == (
        "tool 'put_label' breaks the rule 'an undo restores the previous state': "
        "before the call {'A': 'books'}, after its undo {}"
    )


async def test_a_tool_that_does_not_reject_late_calls_needs_no_tombstone() -> None:
    shelves = WithoutTombstone()

    assert await check(shelves, shelves.tool(undo_by=UndoBy.KEY)) == []


async def test_a_read_with_an_effect_is_found() -> None:
    shelves = Shelves()

    assert {finding.rule for finding in await check(shelves, shelves.tool(EffectKind.READ))} == {Rule.READ_ONLY}


async def test_an_irreversible_tool_is_checked_without_its_undo() -> None:
    shelves = RepeatsTheEffect()
    found = await check(shelves, shelves.tool(EffectKind.IRREVERSIBLE))

    assert [finding.rule for finding in found] == [Rule.DUPLICATE_FORWARD]
