"""Asks the application whether the saga's principal owns the ids of a call."""

from collections.abc import Iterable

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.saga.execution.executor import Executor
from countermand.saga.model.activity_inputs import OwnsInput, owns_name
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT, PROBE_POLICY
from countermand.saga.policy.calls import Call
from countermand.saga.policy.ownership import MAX_ID, needed_by_owns, used_ids
from countermand.saga.policy.simulated_values import is_simulated

_ATTEMPTS = 3


async def check_owner(call: Call, saga: Executor, returned: Iterable[str], *, dry_run: bool) -> None:
    """Raise ``PolicyRefused`` unless the tool's ``owns`` confirms each id of the kinds that it decides."""
    if not call.tool.owner_kinds:
        return
    used = {id_: id_.partition("/") for id_ in used_ids(call.tool, call.args)}
    claimed = [
        id_
        for id_, (kind, _, value) in used.items()
        if kind in call.tool.owner_kinds and not (dry_run and is_simulated(value))
    ]
    if not claimed:
        return
    try:
        foreign: str = await workflow.execute_activity(
            owns_name(call.tool),
            OwnsInput(principal=saga.principal, claimed=claimed, returned=needed_by_owns(call.tool, returned)),
            result_type=str,
            summary=f"may {call.tool.name} use these ids?",
            start_to_close_timeout=PROBE_POLICY.start_to_close,
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=RetryPolicy(maximum_attempts=_ATTEMPTS),
        )
    except ActivityError as error:
        saga.check_open()
        # The application's error may describe another user's data.
        raise PolicyRefused("ownership", "the owner of its ids could not be checked") from error
    if foreign:
        kind, _, value = used[foreign]
        raise PolicyRefused("ownership", f"this user has no {kind} {value[:MAX_ID]!r}: check the id")
