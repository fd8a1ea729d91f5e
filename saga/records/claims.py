"""The rows of the claims of ``once_per``. Each says which step has last claimed a business action.

A claim that pointed to another step, one that was undone, would let the action be done again. So a claim is sealed.
"""

from typing import NamedTuple

from sqlalchemy import Connection, delete, insert, select

from countermand.saga.audit.database import ClaimRow
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.errors import AuditError
from countermand.saga.model.ids import StepKey
from countermand.saga.model.locks import ACTION
from countermand.saga.model.reports import LASTING
from countermand.saga.storage.envelope import Envelope, Place, Undecodable


class Claim(NamedTuple):
    """The columns of a ``ClaimRow``."""

    action: str
    saga: str
    execution: str
    claimed: int
    step: bytes


def sealed_claim(action: str, key: StepKey, claimed: int, envelope: Envelope) -> Claim:
    """Build the row by which a step claims an action, at a time in microseconds since 1970."""
    step = envelope.seal(str(key.step_no).encode(), _place_of(action, key.saga_id, key.execution))
    return Claim(action, key.saga_id, key.execution, claimed, step)


def claims_of(saga: ClosedSaga, decided: int, envelope: Envelope) -> tuple[Claim, ...]:
    """The claims that a committed or kept saga holds, as of the time of its end."""
    if saga.state not in LASTING:
        return ()
    claims: list[Claim] = []
    for step in saga.steps:
        key = StepKey(saga.id, step.call.execution, step.no)
        if step.in_effect:
            actions = [lock for lock in step.call.locks if lock.startswith(ACTION)]
            claims += [sealed_claim(action, key, decided, envelope) for action in actions]
    return tuple(claims)


def read_claimant(action: str, envelope: Envelope, connection: Connection) -> StepKey | None:
    """The step that has last claimed an action. Raises ``AuditError`` if its row is not authentic."""
    row = connection.execute(select(ClaimRow.saga, ClaimRow.execution, ClaimRow.step).filter_by(action=action)).first()
    if row is None:
        return None
    saga_id, execution, step = row
    try:
        step_no = int(envelope.open(step, _place_of(action, saga_id, execution)))
    except Undecodable as error:
        raise AuditError(f"the claim of {action} can't be read: {error}") from error
    return StepKey(saga_id, execution, step_no)


def write_claim(claim: Claim, connection: Connection) -> None:
    """Write a claim in place of its action's earlier one."""
    connection.execute(delete(ClaimRow).filter_by(action=claim.action))
    connection.execute(insert(ClaimRow), claim._asdict())


def restore_claim(claim: Claim, connection: Connection) -> None:
    """Write the claim of a saga that has ended, in case a restore has lost it.

    A later claim stays: the saga may have been revoked before its record could be written.
    """
    claimed = connection.scalar(select(ClaimRow.claimed).filter_by(action=claim.action))
    if claimed is None or claimed < claim.claimed:
        write_claim(claim, connection)


def _place_of(action: str, saga_id: str, execution: str) -> Place:
    """The place of a claim. An action's name is a digest that includes its tenant."""
    return Place("", "claim", (action, saga_id, execution))
