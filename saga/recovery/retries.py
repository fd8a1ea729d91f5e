"""One decision for many sagas: run all undos again that have failed for one cause.

A preview names the sagas. Only those are retried, and only their undos that are still failing for that cause. Each
retry is an ordinary decision, with its entry in its saga's audit log.
"""

from collections.abc import Collection
from functools import partial
from typing import Literal

from temporalio.client import Client

from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.access import Scope
from countermand.saga.model.ids import SagaName
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.facts import Failure
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.money import Amounts, MoneyKind
from countermand.saga.records.search import SagaFilters, SagaListItem, SagaQuery
from countermand.saga.records.store import records_of
from countermand.saga.recovery.guidance import outcome_of
from countermand.saga.recovery.send import NoSuchResidual, ResidualsUnresponsive, decide

AT_ONCE = 8
"""How many sagas are retried at the same time. Their provider has only just recovered."""


class FailingSaga(FrozenModel):
    """A saga in the preview of a retry, with its undos that have failed for the cause, in their order."""

    id: str
    user: str | None
    summary: str
    owed: Amounts
    undos: tuple[Failure, ...]


class RetryResult(FrozenModel):
    """What has come of one saga's retry. It was ``skipped`` if its undos have succeeded, or fail for another cause."""

    id: str
    result: Literal["undone", "not_undone", "skipped"]
    outcome: str


async def preview_retry(
    client: Client, scope: Scope | None, filters: SagaFilters, failure: str, *, limit: int
) -> list[FailingSaga]:
    """Return the newest sagas with an undo that has this ``Failure.id``. Nothing is changed."""
    search = SagaQuery.model_validate({**dict(filters), "failure": failure}).model_copy(update={"limit": limit})
    return [saga for item in await search_sagas(client, scope, search) if (saga := _failing(item, failure))]


async def retry_undos(
    client: Client, scope: Scope | None, failure: str, sagas: Collection[str], *, by: str, reason: str
) -> list[RetryResult]:
    """Run the undos of some previewed sagas again, and return one result for each."""
    ids = {*sagas, *(name.saga_id for name in map(SagaName.parse, sagas) if name)}
    items = await records_of(client).list_items_of(client, scope, ids)
    failing = {item.name: _failing(item, failure) for item in items}

    async def retry(name: str) -> RetryResult:
        if (saga := failing.get(name)) is None:
            return RetryResult(id=name, result="skipped", outcome="not retried: no undo of it fails for this cause now")
        return await _retry(client, saga, partial(ResidualDecision, choice=ResidualAction.RETRY, by=by, reason=reason))

    return await bounded_gather(retry, dict.fromkeys(sagas), limit=AT_ONCE)


def _failing(item: SagaListItem, failure: str) -> FailingSaga | None:
    if item.facts is None:
        return None
    undos = tuple(each for each in item.facts.failures if each.id == failure and each.of == "undo")
    owed = item.facts.money[MoneyKind.OWED]
    return FailingSaga(id=item.name, user=item.user, summary=item.summary, owed=owed, undos=undos) if undos else None


async def _retry(client: Client, saga: FailingSaga, decision_for: partial[ResidualDecision]) -> RetryResult:
    """Retry a saga's undos until one fails again, so that none runs out of order."""
    outcome = ""
    for undo in saga.undos:
        decision = decision_for(step_no=undo.step_no)
        try:
            result = await decide(client, saga.id, decision)
        except (NoSuchResidual, ResidualsUnresponsive) as error:
            return RetryResult(id=saga.id, result="not_undone", outcome=str(error))
        outcome = outcome_of(decision, result)
        if not result.settled:
            return RetryResult(id=saga.id, result="not_undone", outcome=outcome)
    return RetryResult(id=saga.id, result="undone", outcome=outcome)
