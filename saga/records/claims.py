"""Stores the claims of ``once_per``. A claim says which step was the last to attempt a business action.

Say that a refund is declared to happen once per order, and step 2 of saga A claims the refund of order 7. When saga B
attempts the same refund, it reads that claim, and looks up whether A's step is still in effect
(``saga/idempotency/once_per.py``).

An attacker who pointed the claim at a step that was undone could have the refund paid again. So the step's number is
in an envelope that opens only for this action, saga and execution.

An action's name is a plain digest of its values, by which anyone could confirm a guess. So the claim of an erased user
is kept under a keyed digest of that name.
"""

from typing import NamedTuple

from sqlalchemy import Connection, delete, exists, insert, select

from countermand.saga.audit.database import OncePerClaimRow
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.errors import AuditError
from countermand.saga.model.ids import StepId
from countermand.saga.model.lock_names import ACTION
from countermand.saga.model.reports import LASTING
from countermand.saga.records.timestamps import microseconds
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue

ERASED = StepId("", "", 0)
"""The claimant of an action whose saga was erased with its user. It leads to nobody, and keeps the action done."""


class OncePerClaim(NamedTuple):
    """The columns of a ``OncePerClaimRow``."""

    action: str
    saga: str
    execution: str
    claimed: int
    step: bytes


def sealed_claim(action: str, key: StepId, claimed: int, envelope: EnvelopeCodec) -> OncePerClaim:
    """Build the row by which a step claims an action, at a time in microseconds since 1970."""
    step = envelope.seal(str(key.step_no).encode(), _location_of(action, key.saga_id, key.execution))
    return OncePerClaim(action, key.saga_id, key.execution, claimed, step)


def claims_of(saga: ClosedSaga, envelope: EnvelopeCodec) -> tuple[OncePerClaim, ...]:
    """Build the claims of the steps that a committed or kept saga leaves in effect. Other sagas hold no claims.

    A claim dates from its call's end, so that a later record of this saga can't replace another saga's claim.
    """
    if saga.state not in LASTING:
        return ()

    # If a saga has done an action again, its last step has the claim.
    claims: dict[str, OncePerClaim] = {}
    for step in saga.steps:
        if not step.in_effect:
            continue
        key = StepId(saga.id, step.call.execution, step.no)
        # A step records its business actions among its locks, with a prefix.
        actions = [lock for lock in step.call.locks if lock.startswith(ACTION)]
        claimed = microseconds(step.ended or saga.decided)
        claims |= {action: sealed_claim(action, key, claimed, envelope) for action in actions}
    return tuple(claims.values())


def read_claimant(action: str, envelope: EnvelopeCodec, connection: Connection) -> StepId | None:
    """Return the step that last claimed an action. Raises ``AuditError`` if the claim was tampered with."""
    row = connection.execute(
        select(OncePerClaimRow.saga, OncePerClaimRow.execution, OncePerClaimRow.step).filter_by(action=action)
    ).first()
    if row is None:
        return None
    saga_id, execution, sealed_step = row
    try:
        step_no = int(envelope.open(sealed_step, _location_of(action, saga_id, execution)))
    except UndecodableValue as error:
        raise AuditError(f"the claim of {action} can't be read: {error}") from error
    return StepId(saga_id, execution, step_no)


def write_claim(claim: OncePerClaim, connection: Connection) -> None:
    """Write a claim in place of its action's earlier one."""
    connection.execute(delete(OncePerClaimRow).filter_by(action=claim.action))
    connection.execute(insert(OncePerClaimRow), claim._asdict())


def restore_claim(claim: OncePerClaim, connection: Connection) -> None:
    """Write the claim of a saga that has ended, in case the database was restored from a backup that lacks it.

    A newer claim is kept: this saga may have been revoked, and the action claimed again, before its record is written.
    """
    claimed = connection.scalar(select(OncePerClaimRow.claimed).filter_by(action=claim.action))
    if claimed is None or claimed < claim.claimed:
        write_claim(claim, connection)


def claimed_actions(saga_id: str, connection: Connection) -> list[str]:
    """Return the actions that the steps of a saga were the last to claim."""
    return [*connection.scalars(select(OncePerClaimRow.action).filter_by(saga=saga_id))]


def erase_claim(action: str, saga_id: str, anonymous: OncePerClaim, connection: Connection) -> None:
    """Replace a saga's claim by an anonymous one, unless another saga has claimed the action meanwhile."""
    if connection.execute(delete(OncePerClaimRow).filter_by(action=action, saga=saga_id)).rowcount:
        write_claim(anonymous, connection)


def has_erased_claims(connection: Connection) -> bool:
    """Whether any claim is an erased user's."""
    return bool(connection.scalar(select(exists().where(OncePerClaimRow.saga == ERASED.saga_id))))


def remove_erased_claims(before: int, connection: Connection) -> None:
    """Delete the claims that were erased before a time, in microseconds since 1970. No record's expiry does that."""
    connection.execute(delete(OncePerClaimRow).filter_by(saga=ERASED.saga_id).where(OncePerClaimRow.claimed < before))


def _location_of(action: str, saga_id: str, execution: str) -> StorageLocation:
    """The location to which a claim's envelope is bound. It has no tenant: the action's digest includes one."""
    return StorageLocation("", "claim", (action, saga_id, execution))
