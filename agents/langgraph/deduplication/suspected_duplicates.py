"""Refuses a new call that may duplicate an earlier effect, if no rollback could repair that later.

The call log recognizes a repeat by its tool and its arguments. A retried node that adds a timestamp defeats that::

    attempt 1    pay(5, note="09:00:01")    done, and then the node fails
    attempt 2    pay(5, note="09:00:02")    a new call, as far as the call log can see

Normally the second payment is made. The first is then a lost effect, so the saga is rolled back and both are undone.
That does not work past a pivot, or with a ``rollback`` option that keeps a run's effects. There the call is refused.

``preceding.skipped`` lists the effects that were lost, and not yet repeated, when a call was first made.
"""

from countermand.agents.langgraph.approvals import REPEAT
from countermand.agents.langgraph.deduplication.call_log import CallLog
from countermand.agents.langgraph.deduplication.call_record import CallRecord, CallSite
from countermand.agents.langgraph.task_positions import CALLED, TaskPosition, first_difference
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import for_developer


def check_not_duplicate(call_log: CallLog, call: CallRecord, site: CallSite, *, is_strict: bool) -> None:
    """Raise ``PolicyRefused`` if a new call may duplicate an earlier effect.

    If the transaction ``is_strict``, a lost effect rolls it back, so a reworded call is harmless before the pivot.
    """
    earlier = _skipped_at_pivot(call_log, call) if is_strict else _reworded_by(call_log, call)
    if earlier:
        reason = f"no rollback would undo it, and it may repeat {earlier.description}, which is in effect"
        advice = "code that runs again must first repeat its calls, with the same arguments"
        raise PolicyRefused(REPEAT, for_developer(reason, advice))

    equal = [
        effect for effect in call_log.effects() if effect.tool == call.tool and effect.fingerprint == call.fingerprint
    ]
    if any(effect.is_hidden_from(site) for effect in equal):
        reason = "an agent has already made this call, and its handoff has not passed on the result"
        advice = "put the agent's messages into the handoff's update, or give each call an argument of its own"
        raise PolicyRefused(REPEAT, for_developer(reason, advice))

    if _was_made_for_same_job(call_log, call):
        reason = "another agent with the same instructions has already made this call"
        advice = (
            "to retry an agent, raise an error within with_retry(). To have its job done twice, give each of the "
            "two jobs its own words"
        )
        raise PolicyRefused(REPEAT, for_developer(reason, advice))


def _skipped_at_pivot(call_log: CallLog, call: CallRecord) -> CallRecord | None:
    """Find a lost effect that was not repeated before this call, if the call is the saga's pivot or comes after it.

    Say a retried node sends an email before it has repeated its payment. If it then makes another payment, the run
    has to be rolled back, but the email has passed the pivot.
    """
    if not call.preceding.skipped:
        return None
    reaches_pivot = call.is_pivot or any(effect.is_pivot for effect in call_log.effects())
    if not reaches_pivot:
        return None
    return next((effect for effect in call_log.lost_effects() if effect.identity in call.preceding.skipped), None)


def _reworded_by(call_log: CallLog, call: CallRecord) -> CallRecord | None:
    """Find a lost effect that this call may repeat with other arguments: it has the same tool and outermost task."""
    for effect in call_log.lost_effects():
        is_same_task = effect.position[:1] == call.position[:1]
        if is_same_task and effect.tool == call.tool and effect.identity in call.preceding.skipped:
            return effect
    return None


def _was_made_for_same_job(call_log: CallLog, call: CallRecord) -> bool:
    """Whether the same task has had an equal effect through another subagent with the same instructions.

    Say a node runs a subagent, dislikes its answer, and runs it again without raising an error. The node may be trying
    the job again, or may want it done twice. Nothing tells these two apart.
    """
    if not call.job:
        # The call is no subagent's, or that subagent has no instructions to compare.
        return False
    for effect in call_log.effects():
        is_equal = effect.tool == call.tool and effect.fingerprint == call.fingerprint and effect.job == call.job
        # A released effect shows that the first subagent has failed, so the case is not ambiguous.
        if not is_equal or call_log.counts_as_released(effect):
            continue
        if _are_in_different_children(call.position, effect.position):
            return True
    return False


def _are_in_different_children(one: TaskPosition, other: TaskPosition) -> bool:
    """Whether two tasks belong to different subgraphs or ``@task``s of one task."""
    apart = first_difference(one, other)
    if apart is None:
        return False
    if one[0] != other[0]:
        # They are in different tasks of the outermost graph.
        return False
    own, theirs = apart
    return own.graph != theirs.graph or own.graph == CALLED
