"""Decides which successful call settles a refusal, so that the run can commit without the refused call.

A refusal is settled by a later success of the same tool that differs only in the tool's ``alternatives``::

    model: book("Ritz"), book("Opera")    both are refused
    model: book("Plaza")                  refused
    model: book("Savoy")                  replaces the Plaza and one of the first two; the other needs its own success

With ``alternatives="any"``, every argument may differ, but only in the call of a model that has read the refusal.

Whatever is declared, a call may be tried again with the same arguments, or with valid ones in place of invalid ones.
A reviewer's edit replaces its original, and so does the model's next call after a reply such as "Make it 30 dollars".
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from countermand.agents.langgraph.table.rows import CallRow, CallSite, PrecedingCalls, RestChoice
from countermand.agents.langgraph.task_positions import HANDLER, first_difference, graph_of, node_of
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.reports import ReplacedCall


class _RefusalMatch(NamedTuple):
    """A refused call, and the call that replaces it, if any does."""

    refused: CallRow
    replaced_by: CallRow | None


def link_to_refusals(call: CallRow, site: CallSite, refusals: Sequence[CallRow]) -> PrecedingCalls:
    """Find the refusals to which a new call can be a reaction. If it is the second try of one, that is superseded."""
    of_tool = [other for other in refusals if other.tool == call.tool]
    refused = [other for other in of_tool if not other.has_other_injected(site) and _follows(site, call, other)]
    equal = [other for other in refused if other.fingerprint == call.fingerprint]
    invalid = ""
    # One new call makes up for one refusal at most: an equal one, or else one whose arguments may all change.
    changeable = [other for other in refused if not other.fingerprint or other.is_undecided]
    if first_try := next(iter(equal or changeable), None):
        first_try.superseded = True
        refused.remove(first_try)
        invalid = first_try.preceding.invalid if equal and first_try.fingerprint else first_try.identity
    return PrecedingCalls(
        refused=tuple(other.identity for other in refused),
        read_by_model=tuple(other.identity for other in refused if graph_of(site.position) in other.read_by),
        invalid=invalid,
    )


def _follows(site: CallSite, call: CallRow, refused: CallRow) -> bool:
    """Whether a call comes after a refusal, and is not parallel to it."""
    if graph_of(site.position) in refused.read_by and node_of(site.position) == node_of(refused.position):
        # One node runs the agent's whole loop, and has asked its model between the two calls.
        return True

    # The calls of a model's message are parallel, as is whatever their tools call.
    is_in_other_tool = refused.outer_call_id not in {"", site.outer_call_id}
    is_in_message = is_in_other_tool or (site.by_model and not site.is_inner)
    apart = first_difference(site.position, refused.position)
    if apart is None:
        # One task has made both, one after the other. In a block, which has no position, a model's calls may be those
        # of several messages.
        return not (is_in_message and site.position)
    if _is_in_later_child(site, refused) and not is_in_message:
        return True

    own, theirs = apart
    if own.graph != theirs.graph:
        # Another graph run, as in ``graph.batch()``, has not seen the refusal. It can only be trying the same call.
        return call.fingerprint == refused.fingerprint
    if own.step != theirs.step:
        return own.step > theirs.step
    # Within one superstep, only an error handler comes after another task.
    return own.path.startswith(HANDLER) and not theirs.path.startswith(HANDLER)


def _is_in_later_child(site: CallSite, refused: CallRow) -> bool:
    """Whether a call is within a ``@task`` or a subgraph that a task around a refusal has started after it."""
    for depth, (rank, started) in enumerate(zip(site.ranks, refused.siblings_started, strict=False), start=1):
        has_same_parent = site.position[:depth] == refused.position[:depth]
        if has_same_parent and rank and rank.number >= started.get(rank.kind, math.inf):
            return True
    return False


def unresolved_refusals(rows: Sequence[CallRow]) -> list[CallRow]:
    """Return the refused calls that no other call has replaced, and that the customer has not given up."""
    unmatched = [match.refused for match in _match_refusals(rows) if match.replaced_by is None]
    return [row for row in unmatched if row.rest is not RestChoice.KEEP]


def replacements_in(rows: Sequence[CallRow]) -> tuple[ReplacedCall, ...]:
    """Describe the refused calls that another call has replaced, for the report."""
    by_identity = {row.identity: row for row in rows}
    after_invalid = [
        _RefusalMatch(by_identity[row.preceding.invalid], row)
        for row in rows
        if row.done and not row.committed_in and row.preceding.invalid in by_identity
    ]
    return tuple(
        ReplacedCall(
            tool=refused.tool,
            refused=refused.description or f"{refused.tool}(…)",
            reason=as_one_line(without_detail(refused.refusal).removeprefix(f"{refused.tool}: ")),
            replaced_by=success.description,
            changed=tuple(sorted(refused.differences(success))),
        )
        for refused, success in [*after_invalid, *_match_refusals(rows)]
        if success is not None
    )


def _match_refusals(rows: Sequence[CallRow]) -> list[_RefusalMatch]:
    """Match each refused call with the most similar call that can replace it."""
    # A call that is still running counts, so that an irreversible alternative is not refused for the very refusal that
    # it would replace.
    successes = [row for row in rows if row.may_have_effect]
    replaced: dict[str, list[CallRow]] = {success.identity: [] for success in successes}
    matches: list[_RefusalMatch] = []

    for refusal in rows:
        if not refusal.is_refused:
            continue
        candidates = [each for each in successes if _can_replace(each, refusal, replaced[each.identity])]
        closest = _most_similar(candidates, refusal)
        if closest is not None:
            replaced[closest.identity].append(refusal)
        matches.append(_RefusalMatch(refusal, closest))
    return matches


def _can_replace(success: CallRow, refusal: CallRow, already_replaced: Sequence[CallRow]) -> bool:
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


def _is_correction(success: CallRow, refusal: CallRow) -> bool:
    if success.traits.alternatives is None:
        return refusal.identity in success.preceding.read_by_model
    return refusal.differences(success) <= success.traits.alternatives


def _most_similar(candidates: Sequence[CallRow], call: CallRow) -> CallRow | None:
    return min(candidates, key=lambda candidate: len(call.differences(candidate)), default=None)
