"""Decides which successful call replaces a refused one, so that the run can commit without the refused call.

A second call of a tool may make up for the first, or may be another request. So it replaces the first only for one of
these reasons::

    refused                successful             reason
    book(at="7pm")         book(at="19:00")       a correction: the run's first write, after its model read the refusal
    book("Ritz")           book("Plaza")          the tool declares ``alternatives=["hotel"]``
    refund("pi_l")         refund("pi_1")         the policy has refused a mistyped id
    invite("old@…")        invite("new@…")        a reviewer has edited the same call into the successful one

Only the first is a guess. It is allowed because no earlier step can depend on the refused call, and the report lists
every replacement. ``CallLog`` settles two simpler cases: a second try with the same arguments, and one after invalid
arguments, which the report lists too.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

from langchain_core.messages import ToolMessage

from countermand.agents.langgraph.deduplication.call_record import CallRecord, CallSite, fingerprint_of
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.lock_names import arguments_in
from countermand.saga.model.reports import ReplacedCall
from countermand.saga.model.serialization import kind_of
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, JsonObject
from countermand.saga.policy.ownership import ids_in
from countermand.tools.declaration import ToolDeclaration
from countermand.tools.restorable.objects import NO_SUCH_OBJECT

_PARTS_OF_ID = re.compile(r"^-|\d+|[^\W\d_]+")
"""An id's sign, numbers and words. They stay apart, so that 1/12 differs from 11/2."""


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

    # A name under which ``read`` has found nothing is no valid id, but more likely a typo.
    names_other_object = not refusal.digests.ids <= success.digests.ids and NO_SUCH_OBJECT not in refusal.refusal
    is_correction = refusal.identity in success.preceding.corrected and not names_other_object
    is_alternative = refusal.differences(success) <= success.traits.alternatives
    return is_correction or is_alternative or refusal.has_invalid_id


def _most_similar(candidates: Sequence[CallRecord], call: CallRecord) -> CallRecord | None:
    return min(candidates, key=lambda candidate: len(call.differences(candidate)), default=None)


# Corrections.


def allows_corrections(tool: ToolSpec, declared: ToolDeclaration) -> bool:
    """Whether a wrong guess would be cheap: the tool has an undo and no price. ``alternatives`` replaces the guess."""
    return declared.options.get("alternatives") is None and tool.effect is EffectKind.COMPENSABLE and tool.price is None


def correctable_by(call: CallRecord, site: CallSite, records: Sequence[CallRecord]) -> tuple[str, ...]:
    """Return the identities of the refusals that a new call's model has read, unless another write has come first."""
    for other in records:
        is_write = (other.done or other.running) and not other.superseded
        if is_write and not _are_in_same_superstep(other, call):
            return ()
    answered = {message.tool_call_id for message in site.messages if isinstance(message, ToolMessage)}
    return tuple(
        each.identity for each in records if each.identity in call.preceding.refused and answered & set(each.call_ids)
    )


def _are_in_same_superstep(one: CallRecord, other: CallRecord) -> bool:
    """Whether two calls may be those of one message, which start in any order."""
    if not one.position or not other.position:
        return one is other
    return one.position[:-1] == other.position[:-1] and one.position[-1].shares_superstep(other.position[-1])


def digests_of_ids(tools: Sequence[ToolSpec], args: JsonObject) -> frozenset[str]:
    """Digest the ids in a call's arguments, without case and punctuation: ``#W12`` is the same order as ``w12``."""
    fields = {"id"}
    for tool in tools:
        fields.update(tool.argument_ids)
        if tool.is_restorable:
            # The lock of a ``restorable`` tool names its object.
            fields.update(arguments_in(" ".join(tool.locks)))

    digests: set[str] = set()
    for field, _, value in ids_in(args, lambda field: field if field in fields else kind_of(field)):
        digests.add(fingerprint_of({field: _PARTS_OF_ID.findall(value.casefold())})[-8:])
    return frozenset(digests)
