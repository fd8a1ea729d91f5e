"""The revocations of ``Countermand``: each checks who asks, and says what an outage means for the caller."""

from countermand.application.reports import Connect
from countermand.saga.history.load import all_steps
from countermand.saga.history.temporal_queries import unreachable_means
from countermand.saga.model.access import UNSET_SCOPE, Scope, UnsetScope, check_scope
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.toolset import tools_of
from countermand.saga.model.types import Principal
from countermand.saga.model.user_accounts import checked_account_id, stored_name
from countermand.saga.revocation.client import (
    RevocationReport,
    check_may_control,
    check_may_revoke,
    confirm_revoke,
    preview_revoke,
    read_status,
    revoke,
)
from countermand.saga.revocation.selection import Selection

_MAY_BE_REVOKING = "The revocation may go on: repeat this call, which undoes nothing twice"


async def revoke_saga(
    connect: Connect, saga_id: str, *, by: str, reason: str, scope: Scope | UnsetScope, despite_conflicts: bool
) -> SagaReport:
    """Undo one saga of the scope, if this process has its tools."""
    actor = _actor(by, scope)
    client = await connect()
    with unreachable_means(_MAY_BE_REVOKING):
        # This comes first, because the next error would reveal another user's saga.
        await check_may_revoke(client, saga_id, scope)
        for step in await all_steps(client, saga_id):
            # This raises ``ToolMissing`` now. Otherwise the revocation would wait for a worker with the tool.
            tools_of(client).named(step.tool)
        return await revoke(
            client,
            saga_id,
            by=stored_name(by),
            actor=actor,
            reason=reason,
            scope=scope,
            despite_conflicts=despite_conflicts,
        )


async def preview(connect: Connect, selection: Selection, *, by: str, scope: Scope | UnsetScope) -> RevocationReport:
    """Find out what revoking these sagas would do."""
    actor = _actor(by, scope)
    with unreachable_means("Nothing was undone"):
        return await preview_revoke(await connect(), selection, actor=actor, scope=scope)


async def confirm(
    connect: Connect, preview_id: str, *, by: str, reason: str, scope: Scope | UnsetScope
) -> RevocationReport:
    """Revoke the sagas of a preview that the scope controls."""
    actor = _actor(by, scope)
    client = await connect()
    with unreachable_means(_MAY_BE_REVOKING):
        check_may_control(await read_status(client, preview_id), scope)
        return await confirm_revoke(client, preview_id, actor=actor, reason=reason)


def _actor(by: str, scope: Scope | UnsetScope) -> str:
    """Name the person who revokes, for the audit log. Raises ``ValueError`` for a scope that names no user."""
    if scope is not UNSET_SCOPE:
        check_scope(scope)
    role = "customer" if isinstance(scope, Principal) else "operator"
    try:
        return f"{role}:{stored_name(checked_account_id(by))}"
    except ValueError as error:
        raise ValueError(f"by is {by!r}: {error}") from None
