"""The option ``refusals``, with exception classes and functions of the result."""

from typing import Any
from xmlrpc.client import ProtocolError

import httpx
import pytest
from langchain_core.tools import ToolException

from countermand import Call, FrozenModel, StepContext, ToolRefused, ToolUnavailable, compensable, irreversible
from countermand.saga.model.errors import ClassifiedFault, DoubtfulAnswer, PresumedRefusal, ReturnedRefusal
from countermand.tools import ToolDeclarationError
from countermand.tools.results import failure_in
from tests.support.declarations import RAISES

CALL = StepContext(saga_id="trip", step_no=1, key="trip:1")


class CardError(Exception):
    def __init__(self, **fields: object) -> None:
        vars(self).update(fields)


def is_declined(call: Call[str]) -> bool:
    return call.result == "declined"


def is_expired(call: Call[str]) -> bool:
    return call.result == "expired"


async def is_declined_later(call: Call[str]) -> bool:
    return call.result == "declined"


async def outcome_of(answer: str | Exception, refusals: object) -> type[Exception] | None:
    """The error that a step records if its tool returns or raises this answer; None for a success."""

    def charge() -> str:
        if isinstance(answer, Exception):
            raise answer
        return answer

    options: dict[str, Any] = {"refusals": refusals}
    declared = irreversible(probe=None, **options)(charge).declaration
    try:
        await declared.forward(CALL, declared.args())
    except (ToolRefused, ToolUnavailable) as error:
        return type(error)
    return None


@pytest.mark.parametrize(
    ("refusals", "answer", "expected"),
    [
        ([CardError, is_declined], CardError(), ToolRefused),
        ([CardError], CardError(request={"method": "card"}, code=530, errcode=530), ToolRefused),
        ([CardError], CardError(request=httpx.Request("POST", "http://bank.test")), PresumedRefusal),
        ([ProtocolError], ProtocolError("bank.test/RPC2", 502, "Bad Gateway", {}), ClassifiedFault),
        ([CardError, is_declined], "declined", ReturnedRefusal),
        ([CardError, is_declined], KeyError(), ClassifiedFault),
        ([is_declined, is_expired], "expired", ReturnedRefusal),
        ([is_declined], "Error log booked", DoubtfulAnswer),
        ([is_declined], "Booked", None),
        ([CardError], "Error log booked", DoubtfulAnswer),
        (None, ToolException("too much"), PresumedRefusal),
        ([is_declined], ToolException("too much"), ClassifiedFault),
        ((CardError,), ToolException("too much"), PresumedRefusal),
        ([], ToolException("too much"), ClassifiedFault),
        (None, ToolException("the request timed out"), ClassifiedFault),
        ([ToolException], ToolException("502 Bad Gateway"), ClassifiedFault),
    ],
)
async def test_classes_judge_errors_and_functions_results(
    refusals: object, answer: str | Exception, expected: type[Exception] | None
) -> None:
    assert await outcome_of(answer, refusals) is expected


class Charge(FrozenModel):
    cents: int = 100


class Receipt(FrozenModel):
    status: str


async def test_a_typed_result_that_looks_like_an_error_is_no_success() -> None:
    @irreversible(approval="never", **RAISES)
    async def charge_card(cents: int = 100) -> Receipt:  # noqa: ARG001 - part of the schema
        return Receipt(status="declined")

    with pytest.raises(ToolUnavailable, match=r"it returned .*declined"):
        await charge_card.declaration.forward(CALL, Charge())


def pay() -> None: ...


@pytest.mark.parametrize(
    "refusals", [CardError, is_declined, "declined", ["declined"], [bool], [CardError()], [KeyboardInterrupt]]
)
def test_anything_else_is_rejected(refusals: object) -> None:
    options: dict[str, Any] = {"refusals": refusals}

    with pytest.raises(ToolDeclarationError, match="tool 'pay': refusals is "):
        compensable(undo=lambda _: None, **options)(pay)


def test_an_async_function_is_rejected() -> None:
    with pytest.raises(ToolDeclarationError, match="that is not async"):
        compensable(undo=lambda _: None, refusals=[is_declined_later])(pay)


@pytest.mark.parametrize(
    "text",
    [
        "❌ Error adding task: database is locked",
        "⚠️ **Failed** to add it",
        "## Error",
        "[ERROR] locked",
        ":x: Error: locked",
        '<p class="red">Error: locked</p>',
        "<error>locked</error>",
        "\x1b[31mError: locked",
    ],
)
def test_symbols_and_markup_do_not_hide_a_returned_error(text: str) -> None:
    assert failure_in(text, {})


@pytest.mark.parametrize(
    "text", ["✓ Added 'Error in the docs'", '{"error": null}', '["error.log"]', "/errors/42", "#errors", "修复 error"]
)
def test_text_that_only_mentions_an_error_is_no_failure(text: str) -> None:
    assert failure_in(text, {}) is None
