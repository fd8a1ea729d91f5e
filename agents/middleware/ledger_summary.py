"""Describes a conversation's transactions from their ledgers, since a model's summary may omit or invent effects.

The steps and their outcomes come from Temporal. When a summary replaces the old messages of a long conversation, the
model gets this description with it.
"""

import json
from collections import deque
from collections.abc import Iterable

from temporalio.client import Client

from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga

TRANSACTIONS = "countermand.transactions"
"""The session's query for the ids of its sagas that had effects, oldest first."""

_HEADING = "The transactions so far, by saga id. This is from the ledger: where the summary differs, this is right."
_MAX_LISTED = 50
_MAX_ARGS = 160
_MAX_LINE = 1_000


async def transactions_of(client: Client, session: str) -> list[str]:
    """The ids of a session's sagas that had effects, oldest first."""
    return await client.get_workflow_handle(session).query(TRANSACTIONS, result_type=list[str])


async def describe_transactions(client: Client, sagas: Iterable[str], *, characters: int) -> str:
    """Return a text with each saga's current state and steps. If it would be too long, omit the middle sagas."""
    unlisted = deque(sagas)
    if not unlisted:
        return "By the ledger, nothing in this conversation has had an effect so far."

    # Sagas are taken from both ends in turn, so that those which don't fit are in the middle.
    oldest: list[str] = []
    newest: list[str] = []
    while unlisted and _has_room([*oldest, *newest], characters):
        newest.insert(0, await _describe_saga(client, unlisted.pop()))
        if unlisted:
            oldest.append(await _describe_saga(client, unlisted.popleft()))

    gap = [f"({len(unlisted)} more, from {unlisted[0]} to {unlisted[-1]}, are not listed)"] if unlisted else []
    return "\n".join([_HEADING, *oldest, *gap, *newest])


def _has_room(lines: list[str], characters: int) -> bool:
    return len(lines) < _MAX_LISTED and sum(len(line) for line in lines) <= characters


async def _describe_saga(client: Client, saga_id: str) -> str:
    try:
        saga = await read_saga(client, saga_id)
    except SagaNotFound:
        return f"- {saga_id}: its record has expired"
    cause = f" ({saga.cause.kind})" if saga.cause else ""
    # A refused step has had no effect.
    steps = "; ".join(_describe_step(step) for step in saga.steps if step.outcome is not CallOutcome.REFUSED)
    return f"- {saga_id}: {saga.state or 'unknown'}{cause}. {steps}"[:_MAX_LINE]


def _describe_step(step: RecordedStep) -> str:
    state = step.outcome if step.compensation is CompensationStatus.NONE else f"undo {step.compensation}"
    return f"{step.tool} [{state}] {json.dumps(step.args, ensure_ascii=False)[:_MAX_ARGS]}"
