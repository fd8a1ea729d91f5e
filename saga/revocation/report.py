"""Reads a job's preview or report.

Its pages say which sagas it has, and what it has done with each. Their money and their failures come from the facts of
their records, as in the overview, because retries and operators change those after the job has moved on.
"""

from collections import Counter
from collections.abc import AsyncGenerator, Sequence
from functools import partial
from operator import not_
from typing import override

from pydantic import Field
from temporalio.client import Client

from countermand.saga.history.segments import read_state
from countermand.saga.history.temporal_queries import bounded_gather, read_start_input
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.reports import LASTING, UNFINISHED, SagaState
from countermand.saga.records.facts import CauseCount, Failure, SagaFacts, states_of
from countermand.saga.records.money import Amounts, MoneyKind, by_currency
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.revocation.job import PreviewedSaga, RevocationJobStatus, page_id
from countermand.saga.revocation.preview import ExpectedOutcome, RevocationTotals, SagaPreview

_IN_PREVIEW: dict[str, str] = {
    ExpectedOutcome.UNDO: "will be undone",
    ExpectedOutcome.CONFLICT: "with a conflict will be left whole",
    ExpectedOutcome.UNAVAILABLE: "can't be undone now",
    ExpectedOutcome.IRREVERSIBLE: "can't be undone",
    ExpectedOutcome.GONE: "undone already",
    ExpectedOutcome.NOT_FOUND: "changed or undone since, for a person to check",
}
_IN_REPORT: dict[str, str] = {
    SagaState.COMPENSATED: "undone",
    SagaState.PARTLY_COMPENSATED: "undone as far as possible",
    SagaState.COMPENSATING: "still being undone",
    SagaState.NEEDS_ATTENTION: "not fully undone, for a person to decide",
    **_IN_PREVIEW,
    ExpectedOutcome.CONFLICT: "with a conflict left whole",
    ExpectedOutcome.UNAVAILABLE: "could not be undone",
}


class RevocationLine(SagaPreview):
    """A saga in a preview or a report. Once it is revoked, this also says what has become of its ``money``.

    Attributes:
        returned: The part that is back, in minor units by currency.
        owed: The part that is not.
        in_doubt: The part of which only its provider can tell.
        is_uncounted: Whether these three are not known, as while its first undos run.
        failures: Its undos that are failing.
    """

    returned: Amounts = Field(default={}, exclude_if=not_)
    owed: Amounts = Field(default={}, exclude_if=not_)
    in_doubt: Amounts = Field(default={}, exclude_if=not_)
    is_uncounted: bool = Field(default=False, exclude_if=not_)
    failures: tuple[Failure, ...] = Field(default=(), exclude_if=not_)

    @override
    def for_customer(self) -> RevocationLine:
        return RevocationLine.model_validate(dict(super().for_customer()) | {"failures": ()})


class RevocationProgress(RevocationJobStatus):
    """A job's status as its sagas are now. ``done`` has those that are being undone too, and the money that is back.

    Attributes:
        owed: What its sagas have yet to return, in minor units by currency.
        in_doubt: What they may or may not have returned.
        uncounted: The number of sagas whose money is in none of these.
        failures: The causes for which their undos are failing, the most frequent first.
    """

    owed: Amounts = Field(default={}, exclude_if=not_)
    in_doubt: Amounts = Field(default={}, exclude_if=not_)
    uncounted: int = Field(default=0, exclude_if=not_)
    failures: tuple[CauseCount, ...] = Field(default=(), exclude_if=not_)

    @property
    def sums(self) -> dict[str, list[str]]:
        """Its amounts for people, by their names. Those that are 0 are left out."""
        if self.confirmation is None:
            sums = {"Money to return": self.preview.amounts}
        else:
            sums = {
                "Money returned, at least" if self.uncounted else "Money returned": self.done.amounts,
                "Still owed": by_currency(self.owed),
                "In doubt": by_currency(self.in_doubt),
            }
        return {name: amounts for name, amounts in sums.items() if amounts}


class RevocationReport(RevocationProgress):
    """The preview or the report of a job.

    Its ``str`` is fit for the user of a chat: it has no values of other people, and no text of errors.

    Attributes:
        sagas: Its first 50 sagas. ``revocation_lines`` reads all of them.
    """

    sagas: tuple[RevocationLine, ...]

    def __str__(self) -> str:
        if self.confirmation is not None:
            return in_a_sentence(self)
        steps = [f"- {step}" for saga in self.sagas for step in saga.for_customer().deciding_steps]
        return "\n".join([*steps, in_a_sentence(self)])


def in_a_sentence(status: RevocationProgress) -> str:
    """The totals of a job's report so far, or of its preview."""
    if not status.preview.count and not status.is_working:
        return "No saga will be undone."
    totals, words = (status.done, _IN_REPORT) if status.confirmation else (status.preview, _IN_PREVIEW)
    parts = [
        f"{counted(totals.sagas[outcome], 'saga')} {words[outcome]}" for outcome in words if outcome in totals.sagas
    ]
    if unchecked := totals.steps.get(ExpectedOutcome.UNCHECKED):
        parts.append(f"{counted(unchecked, 'step')} unchecked")
    if irreversible := totals.steps.get(ExpectedOutcome.IRREVERSIBLE):
        parts.append(f"{counted(irreversible, 'irreversible step')} in effect")
    sums = [f"{name}: {', '.join(amounts)}." for name, amounts in status.sums.items()]
    return " ".join([f"{'; '.join(parts) or 'No saga so far'}.", *sums])


async def with_current_totals(client: Client, status: RevocationJobStatus) -> RevocationProgress:
    """Count the sagas of a confirmed job as they are now."""
    if status.confirmation is None:
        return RevocationProgress(**dict(status))

    # Only the job knows which sagas of its current page it has left whole.
    sagas = Counter({outcome: number for outcome, number in status.done.sagas.items() if outcome not in SagaState})
    returned, owed, in_doubt = Counter[str](), Counter[str](), Counter[str]()
    uncounted = 0
    causes: dict[str, Failure] = {}
    by_cause = Counter[str]()
    async for line in _begun_lines(client, status):
        sagas.update([line.outcome] if line.state else [])
        returned.update(line.returned)
        owed.update(line.owed)
        in_doubt.update(line.in_doubt)
        uncounted += line.is_uncounted
        of_line = {failure.id: failure for failure in line.failures}
        causes = of_line | causes
        by_cause.update(of_line.keys())

    done = RevocationTotals(sagas=sagas, steps=status.done.steps, money=returned, has_steps_left=bool(uncounted))
    failures = tuple(causes[cause].counted(number) for cause, number in by_cause.most_common())
    current = {"done": done, "owed": owed, "in_doubt": in_doubt, "uncounted": uncounted, "failures": failures}
    return RevocationProgress.model_validate(dict(status) | current)


async def revocation_lines(client: Client, status: RevocationJobStatus) -> AsyncGenerator[RevocationLine]:
    """Read all sagas of a job in the order of their undos: from its report, or else from its preview.

    A saga whose revocation had not ended when its page was stored has its current state, and so have its steps.
    """
    async for line in _begun_lines(client, status):
        yield line
    for number in range(_begun_pages(status) + 1, status.previewed_pages + 1):
        for saga in await _previewed(client, status, number):
            yield RevocationLine(**dict(saga))


def _begun_pages(status: RevocationJobStatus) -> int:
    """A confirmed job works on one page at a time: the one after those that it has reported."""
    return min(status.reported_pages + 1, status.previewed_pages) if status.confirmation else 0


async def _begun_lines(client: Client, status: RevocationJobStatus) -> AsyncGenerator[RevocationLine]:
    """Read the pages on which sagas may have been revoked."""

    async def as_it_is_now(saga: SagaPreview) -> SagaPreview:
        may_have_changed = saga.state in {*UNFINISHED, SagaState.NEEDS_ATTENTION}
        return await _with_state(client, saga) if may_have_changed else saga.after_job(saga.state, remaining=())

    for number in range(1, _begun_pages(status) + 1):
        if number <= status.reported_pages:
            page = await read_start_input(client, page_id(status.id, "report", number), list[SagaPreview])
            sagas = await bounded_gather(as_it_is_now, page)
        else:
            sagas = await bounded_gather(partial(_with_state, client), await _previewed(client, status, number))
        facts = await _facts_by_id(client, [saga.id for saga in sagas if saga.state])
        for saga in sagas:
            yield _line_of(saga, facts.get(saga.id))


async def _previewed(client: Client, status: RevocationJobStatus, number: int) -> list[SagaPreview]:
    page = await read_start_input(client, page_id(status.id, "preview", number), list[PreviewedSaga])
    return [previewed.preview for previewed in page]


async def _with_state(client: Client, saga: SagaPreview) -> SagaPreview:
    """Return a preview with the current state of its saga and its steps, if the revocation of that saga has begun."""
    state = await read_state(client, saga.id)
    if state is None or state in LASTING:
        return saga
    steps = (await read_saga(client, saga.id, queries=False)).steps
    return saga.after_job(state, remaining={step.no for step in steps if step.in_effect})


async def _facts_by_id(client: Client, saga_ids: Sequence[str]) -> dict[str, SagaFacts | None]:
    from countermand.saga.records.store import records_of  # noqa: PLC0415 - SQLAlchemy would slow every import

    items = await records_of(client).list_items_of(client, None, saga_ids)
    return {item.id: item.facts for item in reversed(items)}


def _line_of(saga: SagaPreview, facts: SagaFacts | None) -> RevocationLine:
    """Split the money that a saga's preview has promised. What somebody had refunded before is no part of that."""
    line = RevocationLine(**dict(saga))
    if saga.state is None:
        return line
    promised = +Counter(saga.money)
    if saga.state is SagaState.COMPENSATED:
        return line.model_copy(update={"returned": dict(promised)})
    if facts is None or saga.state not in states_of(facts.ending):
        return line.model_copy(update={"is_uncounted": bool(promised)})

    line = line.model_copy(update={"failures": tuple(each for each in facts.failures if each.of == "undo")})
    money = facts.money
    if money.is_incomplete:
        return line.model_copy(update={"is_uncounted": True})
    # A saga that has captured nothing returns its holds.
    owed = Counter(money[MoneyKind.OWED if money[MoneyKind.TAKEN] else MoneyKind.HELD]) & promised
    in_doubt = Counter(money[MoneyKind.IN_DOUBT])
    parts = {"returned": promised - owed - in_doubt, "owed": owed, "in_doubt": in_doubt}
    return line.model_copy(update={name: dict(amounts) for name, amounts in parts.items()})
