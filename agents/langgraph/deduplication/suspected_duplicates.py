"""Refuses a new call that may duplicate an earlier effect, if no rollback could repair that later.

The call log recognizes a repeat by its tool and its arguments. A retried node that adds a timestamp defeats that::

    attempt 1    pay(5, note="09:00:01")    done, and then the node fails
    attempt 2    pay(5, note="09:00:02")    a new call, as far as the call log can see

Normally the second payment is made. The first is then a lost effect, so the saga is rolled back and both are undone.
That does not work past a pivot, or with a ``rollback`` option that keeps a run's effects. There the call is refused.

``preceding.skipped`` lists the effects that were lost, and not yet repeated, when a call was first made.

A refused call that is tried again can have a second effect too::

    attempt 1    pay(card="A")    declined
                 pay(card="B")    done, and then the node fails
    attempt 2    pay(card="A")    if this succeeds, the node never asks for B's payment again

Here too the run is rolled back. If that is not possible, A is not tried, and gets its earlier refusal.
"""

from collections.abc import Iterator

from countermand.agents.langgraph.approvals import REPEAT
from countermand.agents.langgraph.deduplication.call_log import CallLog
from countermand.agents.langgraph.deduplication.call_record import CallRecord
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.exception_formatting import for_developer


def check_not_duplicate(call_log: CallLog, call: CallRecord, *, is_strict: bool) -> None:
    """Raise ``PolicyRefused`` if a new call may duplicate an earlier effect.

    If the transaction ``is_strict``, a lost effect rolls it back, so a reworded call is harmless before the pivot.
    """
    earlier = _skipped_at_pivot(call_log, call) if is_strict else _reworded_by(call_log, call)
    if earlier:
        reason = f"no rollback would undo it, and it may repeat {earlier.description}, which is in effect"
        advice = "code that runs again must first repeat its calls, with the same arguments"
        raise PolicyRefused(REPEAT, for_developer(reason, advice))

    for retried, fallback in duplicated_fallbacks(call_log):
        # The effect of another tool is more likely to be unrelated, and to be repeated after this call.
        if call.is_pivot and fallback.tool == retried.tool:
            raise PolicyRefused(REPEAT, f"it can't be undone, and {fallback.description} may need a rollback")


def must_stay_refused(call_log: CallLog, call: CallRecord, *, may_roll_back: bool) -> bool:
    """Whether another try at a refused call could duplicate the effect that has replaced it, for good."""
    if call.done or not call.preceding.fallbacks:
        return False
    return call.is_pivot or not may_roll_back or any(effect.is_pivot for effect in call_log.effects())


def duplicated_fallbacks(call_log: CallLog) -> Iterator[tuple[CallRecord, CallRecord]]:
    """Yield each refused call that has succeeded at another try, with each lost effect that may have replaced it."""
    for lost in call_log.lost_effects():
        yield from ((retried, lost) for retried in call_log.effects() if lost.identity in retried.preceding.fallbacks)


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
