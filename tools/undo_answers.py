"""What it means when an undo returns.

``lambda call: client.cancel(call.result)`` passes on whatever the provider has said, and "It is too late to cancel" is
a text like "Cancelled". The first row that fits decides::

    the undo returns                                        it
    ``Failed`` or ``Pending``                               has failed, or is pending
    anything, and the tool declares ``undo_success``        is judged by that function
    False, or what ``refusals`` matches                     has failed
    what looks like an error, and there is no probe         has failed; this guess can only stop a rollback
    None, True, an ``UndoResult`` or an empty value         is believed
    a 2xx response, or another object of an SDK             is believed: an SDK raises its failures
    the result of a declared tool                           is believed: that tool's declaration has judged it
    any other text or data                                  is unclear, unless the probe verifies the undo

A collection of responses is as good as its worst.
"""

import dataclasses
import inspect
from collections.abc import Collection, Iterator, Sized
from enum import Enum
from http import HTTPStatus
from numbers import Number
from typing import NoReturn, cast

from pydantic import BaseModel

from countermand.saga.model.activity_inputs import UndoOutput
from countermand.saga.model.errors import BrokenCallback, RequestFailed, ToolRefused, ToolUnavailable
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.pending import Failed
from countermand.saga.model.types import UndoResult
from countermand.saga.pipeline.inner_calls import is_judged_result
from countermand.tools.call import Call
from countermand.tools.classifier import OutcomeClassifier, matches
from countermand.tools.results import as_text, failure_in, fault_in, finished, has_fields_as_dict, is_response


def judge_undo(classifier: OutcomeClassifier, call: Call, returned: object, *, effect_is_known: bool) -> UndoOutput:
    """Apply the table at the top of this module.

    Raises:
        ToolUnavailable: The undo has failed, and is to be repeated.
        ToolRefused: It has failed, and is left to a person.
    """
    if isinstance(returned, Failed):
        # Its retry gets a new key. That of several responses must not, since the others would be repeated.
        raise RequestFailed(returned.reason)
    responses = [finished(response) for response in _responses_in(returned)]
    for response in filter(inspect.iscoroutine, responses):
        response.close()
        raise BrokenCallback(for_developer("its undo has failed", "it returned a coroutine: await that"))

    undo_success = classifier.options.get("undo_success")
    if undo_success is not None and not isinstance(returned, UndoResult):
        if not matches(undo_success, call.with_undo_result(returned)):
            _reject(call, returned, "undo_success= does not accept that")
        return UndoOutput(effective=True)

    for response in responses:
        _check_no_failure(classifier, call, response, effect_is_known=effect_is_known)
    results = [each if isinstance(each, UndoResult) else UndoResult(effective=each is not False) for each in responses]
    # After an answer, the call may well have had an effect. False may then mean "too late", and not "nothing to undo".
    is_ambiguous = call.step.has_answered and any(response is False for response in responses)
    is_clear = not is_ambiguous and (is_judged_result(returned) or all(map(_is_believed, responses)))
    return UndoOutput(
        # An empty collection says as little as None: it may be the lines that are left in a cart.
        effective=not results or any(result.effective for result in results),
        detail="; ".join(result.detail for result in results if result.detail),
        unclear_answer="" if is_clear else as_text(classifier.content_of(returned)),
    )


def _check_no_failure(classifier: OutcomeClassifier, call: Call, response: object, *, effect_is_known: bool) -> None:
    if response is False and effect_is_known:
        # False may mean "failed" or "nothing to undo". The call has had an effect, so assume the worse.
        # That holds within a pair too: Django's ``(row, created)`` looks like ``(refund(), release())``.
        advice = "return None for a success, or UndoResult(effective=False) if there was nothing to undo"
        raise ToolRefused(for_developer("the undo returned False", advice))
    if isinstance(response, UndoResult | bool | None):
        return
    if classifier.matches_refusal(call.with_result(response)):
        _reject(call, response, "refusals= matches that; if it is a success, declare undo_success=")

    # An undo may return the removed record, so an error field that echoes the call's argument is not a failure.
    echoed = {name: value for name, value in call.args.items() if name in {"error", "errors"}}
    failure = failure_in(response, echoed)
    if failure is None:
        return
    if is_response(response) or fault_in(response, call.args):
        raise ToolUnavailable(f"the undo returned {failure}")
    options = classifier.options
    if options.get("probe") and options.get("probe_by") != "quantity" and not _is_believed(response):
        # The answer is unclear, so the probe decides. "Error: not found" may be the answer to a repeated undo.
        return
    if options.get("undo_by", "values") != "values":
        raise ToolUnavailable(f"the undo returned {failure}")
    # It may be data that only looks like an error, and a second undo by values could remove an equal effect.
    advice = 'if it is a success, declare undo_success=; to have the undo repeated, raise, or declare undo_by="id"'
    raise ToolRefused(for_developer(f"the undo returned {failure}", advice))


def _reject(call: Call, response: object, advice: str) -> NoReturn:
    """Fail an undo by its declaration. It is repeated only if its answer quotes a timeout or an outage."""
    kind = ToolUnavailable if fault_in(response, call.args) else ToolRefused
    raise kind(for_developer(f"the undo returned {as_text(response):.200}", advice))


def _is_believed(response: object) -> bool:
    """Whether one of an undo's responses shows a success without any reading of its words."""
    match response:
        case None | bool() | UndoResult():
            return True
        case (
            object(status_code=int(status), headers=object())
            | object(status=int(status), headers=object())
            # boto3 returns its responses as dicts.
            | {"ResponseMetadata": {"HTTPStatusCode": int(status)}}
        ):
            return HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES
        case _:
            return not _is_data(response) or _is_empty(response) or is_judged_result(response)


def _is_data(value: object) -> bool:
    """Whether a value is a text or JSON, perhaps in the form of a model. Some SDKs derive their objects from these."""
    if has_fields_as_dict(value):
        return False
    return dataclasses.is_dataclass(value) or isinstance(value, Collection | Number | Enum | BaseModel)


def _is_empty(value: object) -> bool:
    return isinstance(value, Sized) and len(value) == 0


def _responses_in(returned: object) -> Iterator[object]:
    """Yield a value, or all values in its lists, tuples and sets. A named tuple is one response.

    A dict may be a record, whose ``"active": False`` is no failure. So only its values that can't be data count too.
    """
    if type(returned) in {list, tuple, set, frozenset}:
        for part in cast("list[object]", returned):
            yield from _responses_in(part)
    elif type(returned) is dict:
        fields = cast("dict[object, object]", returned)
        values = list(_responses_in([*fields.values()]))
        responses = [value for value in values if is_response(value)]
        yield from responses
        if not values or len(responses) < len(values):
            yield fields
    else:
        yield returned
