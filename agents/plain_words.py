"""Why a request has failed, in words for a customer, who knows nothing of tools, arguments or sagas.

A reason is somebody's own words, unchanged, or else ours::

    the tool has refused, or the agent has given up      "no cars left"
    Countermand has refused, in words for the model      "we could not find R999"
    anything else, by the kind of its cause              "we had a technical problem"
"""

import re
from collections.abc import Collection

from countermand.saga.model.exception_formatting import (
    NOT_AVAILABLE,
    as_one_line,
    ends_in_json,
    without_detail,
    without_json,
)
from countermand.saga.model.lock_names import arguments_in
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject
from countermand.saga.records.call_names import plain_values
from countermand.tools import name_index

REFUSALS = frozenset({CauseKind.REFUSED, CauseKind.NO_EFFECT, CauseKind.ABORTED})
"""The message of a cause of these kinds may be the refusal of a call."""

EARLIER_MAY_REMAIN = "an earlier request for the same thing may still be in effect"

_TECHNICAL_PROBLEM = "we had a technical problem"
_INTERRUPTED = "it was interrupted"
_NOT_POSSIBLE = "we could not carry it out"

_REASONS = {
    CauseKind.REFUSED: _NOT_POSSIBLE,
    CauseKind.NO_EFFECT: _NOT_POSSIBLE,
    CauseKind.UNAVAILABLE: _TECHNICAL_PROBLEM,
    CauseKind.UNKNOWN: "we did not get a confirmation",
    CauseKind.CANCELLED: "it was stopped",
    CauseKind.TERMINATED: _INTERRUPTED,
    CauseKind.RESTORED: _INTERRUPTED,
    # Its message is for the audit log, and the notice's first words say what has happened.
    CauseKind.REVOKED: "",
    CauseKind.ABORTED: "our assistant could not finish it",
    CauseKind.CHECK: "the result did not pass our checks",
    CauseKind.NOT_COMMITTED: _INTERRUPTED,
    CauseKind.EXPIRED: "it was not confirmed in time",
    CauseKind.LIMIT: "it was too long or too large for us",
    CauseKind.POLICY: "a necessary part of it was missing",
    CauseKind.MODEL: "our assistant was not available",
    CauseKind.INVALID: _TECHNICAL_PROBLEM,
    CauseKind.ERROR: _TECHNICAL_PROBLEM,
    CauseKind.BUG: _TECHNICAL_PROBLEM,
}

_OWN_REFUSALS = {
    r"not run: (nothing was found for|this user has no such object|\S+ .+ was not returned by a tool)": (
        "we could not find {object}"
    ),
    r"not run: (?P<words>the approval .+|the limit of \d.+|it costs .+)": "{words}",
    r"not run: \S+ may be called \d": "it would exceed a limit",
    r"not run(: the same request may still|, because .+ may have had its)": EARLIER_MAY_REMAIN,
    r"busy: ": "we are busy with another request for it, so please try again later",
    re.escape(NOT_AVAILABLE): _TECHNICAL_PROBLEM,
    r"not run\b|the script failed: ": _NOT_POSSIBLE,
}
"""How Countermand's own refusals begin, and what a customer reads instead. The first that matches counts.

Histories keep a refusal only as its text.
"""

_OF_TOOL = re.compile(r"[\w.-]+: (?P<refusal>.+)", re.DOTALL)

_IDENTIFIER = re.compile(r"\w+(?:_|(?<=[a-z])[A-Z])\w+")
"""A name that can't be taken for a word, such as ``book_hotel`` or ``hotelId``."""


def reason_of(cause: RollbackCause) -> str:
    """Why a saga has failed, unless the refusal of a call says that."""
    # With advice, nobody has given up: the graph has ended early, and the message says at which node.
    has_agents_words = cause.kind is CauseKind.ABORTED and not cause.advice
    # These messages say by when the customer had to reply, or that they need a new conversation.
    is_about_conversation = cause.kind is CauseKind.EXPIRED and cause.step_no is None
    own = _in_place_of_own(cause.message, None, {}) if cause.kind in REFUSALS else ""
    words = _words_for_people(cause.message) if has_agents_words or is_about_conversation else ""
    return own or words or _REASONS[cause.kind]


def shown_cause(cause: RollbackCause, saga_id: str) -> RollbackCause:
    """A cause for a customer's page, which has no history at hand. A refusal reads as it does in a notice."""
    if cause.kind not in REFUSALS:
        return cause.for_customer(saga_id)
    of_tool = _OF_TOOL.match(cause.message)
    reason = reason_of_refusal(of_tool["refusal"], None, {}, was_sent=True) if of_tool else reason_of(cause)
    return cause.model_copy(update={"message": reason, "advice": ""})


def reason_of_refusal(refusal: str, tool: ToolSpec | None, args: JsonObject, *, was_sent: bool) -> str:
    """Why a call was refused. If it never ``was_sent`` to its tool, the words can't be that tool's."""
    if reason := _in_place_of_own(refusal, tool, args):
        return reason
    return (_words_for_people(refusal, parameters=args) or "it was declined") if was_sent else _NOT_POSSIBLE


def _in_place_of_own(refusal: str, tool: ToolSpec | None, args: JsonObject) -> str:
    """What a customer reads for one of Countermand's own refusals; empty for any other."""
    for beginning, reason in _OWN_REFUSALS.items():
        if found := re.match(beginning, as_one_line(without_detail(refusal))):
            return reason.format(object=_object_of(tool, args), **found.groupdict()).rstrip(".")
    return ""


def _words_for_people(message: str, parameters: Collection[str] = ()) -> str:
    """A tool's or an agent's words; empty if they are data, or name a tool or a parameter, and so address a model."""
    words = without_json(without_detail(message))
    names_code = any(name in parameters or name_index.is_declared(name) for name in _IDENTIFIER.findall(words))
    return "" if names_code or ends_in_json(words) else as_one_line(words).rstrip(".")


def _object_of(tool: ToolSpec | None, args: JsonObject) -> str:
    """What a call is about: the arguments that its tool declares to be ids, or by which it locks its object."""
    paths = [*tool.argument_ids, *(path for lock in tool.locks for path in arguments_in(lock))] if tool else []
    named = {name: args[name] for path in paths if (name := path.partition(".")[0]) in args}
    values = plain_values(named or args)
    # Of several values, nothing says which one was wrong.
    return values[0] if len(values) == 1 else "what you named"
