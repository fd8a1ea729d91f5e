"""Decides which successful call replaces a refused one, so that the run can commit without the refused call.

A refusal is resolved by a later success of the same tool that differs only in the tool's ``alternatives``::

    model: book("Ritz"), book("Opera")    both are refused
    model: book("Plaza")                  refused
    model: book("Savoy")                  replaces the Plaza and one of the first two; the other needs its own success

With ``alternatives="any"``, every argument may differ, but only in the call of a model that has read the refusal.

Whatever is declared, a call may be tried again with the same arguments, or with valid ones in place of invalid ones.
And a reviewer's edit replaces its original.
"""

from collections.abc import Sequence
from typing import NamedTuple

from countermand.agents.langgraph.deduplication.call_record import CallRecord
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.reports import ReplacedCall


class _RefusalMatch(NamedTuple):
    """A refused call, and the call that replaces it, if any does."""

    refused: CallRecord
    replaced_by: CallRecord | None


def unresolved_refusals(records: Sequence[CallRecord]) -> list[CallRecord]:
    """Return the refused calls that no other call has replaced."""
    return [match.refused for match in _match_refusals(records) if match.replaced_by is None]


def replacements_in(records: Sequence[CallRecord]) -> tuple[ReplacedCall, ...]:
    """Describe the refused calls that another call has replaced, for the report."""
    by_identity = {record.identity: record for record in records}
    after_invalid = [
        _RefusalMatch(by_identity[record.preceding.invalid], record)
        for record in records
        if record.done and record.preceding.invalid in by_identity
    ]
    return tuple(
        ReplacedCall(
            tool=refused.tool,
            refused=refused.description or f"{refused.tool}(…)",
            reason=as_one_line(without_detail(refused.refusal).removeprefix(f"{refused.tool}: ")),
            replaced_by=success.description,
            changed=tuple(sorted(refused.differences(success))),
        )
        for refused, success in [*after_invalid, *_match_refusals(records)]
        if success is not None
    )


def _match_refusals(records: Sequence[CallRecord]) -> list[_RefusalMatch]:
    """Match each refused call with the most similar call that can replace it."""
    # A call that is still running counts, so that an irreversible alternative is not refused for the very refusal that
    # it would replace.
    successes = [record for record in records if (record.done or record.running) and not record.superseded]
    replaced: dict[str, list[CallRecord]] = {success.identity: [] for success in successes}
    matches: list[_RefusalMatch] = []

    for refusal in records:
        if not refusal.is_refused:
            continue
        candidates = [each for each in successes if _can_replace(each, refusal, replaced[each.identity])]
        closest = _most_similar(candidates, refusal)
        if closest is not None:
            replaced[closest.identity].append(refusal)
        matches.append(_RefusalMatch(refusal, closest))
    return matches


def _can_replace(success: CallRecord, refusal: CallRecord, already_replaced: Sequence[CallRecord]) -> bool:
    """Whether a successful call replaces a refused one, in addition to those that it has replaced."""
    if not refusal.fingerprint:
        # A call with invalid arguments is superseded by the next try.
        return False
    if success.tool == refusal.tool and success.digests.edited_from == refusal.fingerprint:
        return True
    if refusal.identity not in success.preceding.refused:
        # The call was made before that refusal or in parallel with it, or is one of another tool.
        return False
    # One booking can end a chain of tries: Ritz, then Savoy, then Plaza. It can't replace two parallel bookings.
    if not all(earlier.identity in refusal.preceding.refused for earlier in already_replaced):
        return False

    return refusal.has_invalid_id or _is_correction(success, refusal)


def _is_correction(success: CallRecord, refusal: CallRecord) -> bool:
    if success.traits.alternatives is None:
        return refusal.identity in success.preceding.read_by_model
    return refusal.differences(success) <= success.traits.alternatives


def _most_similar(candidates: Sequence[CallRecord], call: CallRecord) -> CallRecord | None:
    return min(candidates, key=lambda candidate: len(call.differences(candidate)), default=None)
