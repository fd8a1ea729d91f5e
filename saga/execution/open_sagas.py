"""Finds the open sagas that use an id. A saga has no record until it ends, so only its history has its calls.

A revocation can't read the histories of thousands of open sagas. So each saga keeps a Bloom filter of the ids in its
calls' arguments in its memo, which Temporal's list returns. Only a saga whose filter matches is read.
"""

from collections.abc import Collection, Iterable

from temporalio import workflow
from temporalio.client import Client

from countermand.saga.execution.step import SagaStep
from countermand.saga.history.load import all_steps
from countermand.saga.history.temporal_queries import listed, owner_query
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.access import TenantScope
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.types import EffectKind
from countermand.saga.records.search import ids_in

_USED_IDS = "countermand.used_ids"


def publish_used_ids(step: SagaStep) -> None:
    """Add the ids of a call that is about to be made to its saga's filter."""
    if step.tool.effect is EffectKind.READ:
        return
    published = int(workflow.memo_value(_USED_IDS, "0"), 16)
    used = published | _filter_of(ids_in(step.args, {*step.tool.argument_ids}))
    if used != published and workflow.patched("used ids in memo"):
        workflow.upsert_memo({_USED_IDS: f"{used:x}"})


async def open_steps_that_may_use(client: Client, tenant: str, ids: Collection[str]) -> list[RecordedStep]:
    """Return the steps in effect of a tenant's open sagas, leaving out most sagas that have used none of these ids."""
    if not ids:
        return []
    wanted = {_filter_of([id_]) for id_ in ids}
    steps: list[RecordedStep] = []
    for run in await listed(client, f"SagaState = 'open' AND {owner_query(TenantScope(tenant=tenant))}"):
        used = int(await run.memo_value(_USED_IDS, "0"), 16)
        if any(bits & used == bits for bits in wanted):
            steps += [step for step in await all_steps(client, run.id) if step.in_effect]
    return steps


def _filter_of(ids: Iterable[str]) -> int:
    """Three of 256 bits for each id. With ten ids in a saga, one other id in 700 matches by chance."""
    positions = {byte for id_ in ids for byte in bytes.fromhex(short_digest(id_))[:3]}
    return sum(1 << position for position in positions)
