"""A long error becomes one short line for people; the log has more of the text."""

import logging

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ValidationError
from temporalio.exceptions import ApplicationError
from temporalio.testing import ActivityEnvironment

from countermand import StepContext, ToolUnavailable
from countermand.saga.execution.activities import StepInput, activities_of
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.exception_formatting import MAX_CHARACTERS, as_one_line, without_json
from countermand.saga.model.reports import CauseKind
from countermand.saga.model.sizes import SEARCHED_CHARACTERS, truncated
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel

LONG = "HTTP 500 at the provider\n" + "<html>\n" * 1_000 + "the end of it; read https://provider.example/errors/500"


class Order(BaseModel):
    amount: int
    plan: str


class Nothing(FrozenModel):
    """No arguments, or no result."""


@given(st.text())
def test_any_error_text_becomes_one_short_line(text: str) -> None:
    line = as_one_line(text)

    assert len(line) <= MAX_CHARACTERS
    assert len(line.splitlines()) <= 1


def test_a_pydantic_error_names_its_fields_without_values_or_links() -> None:
    with pytest.raises(ValidationError) as caught:
        Order.model_validate({"amount": "tok_secret"})

    assert as_one_line(caught.value) == (
        "Order: amount: Input should be a valid integer, unable to parse string as an integer; plan: Field required"
    )


def test_a_librarys_link_to_its_documentation_is_removed() -> None:
    text = (
        "(sqlite3.OperationalError) unable to open database file\n(Background on this error at: https://sqlalche.me/e)"
    )

    assert as_one_line(text) == "(sqlite3.OperationalError) unable to open database file"


def test_both_links_of_httpx_are_removed() -> None:
    text = "Server error '504 Gateway Timeout' for url 'http://shop.test/'\nFor more information check: https://a.test/"

    assert as_one_line(text) == "Server error '504 Gateway Timeout' for url"


def test_only_the_start_of_a_huge_text_is_read() -> None:
    assert as_one_line("down" + " " * SEARCHED_CHARACTERS + "the end of it") == "down"


async def run_tool(error: Exception) -> ApplicationError:
    """The failure of a tool's activity when the tool raises ``error``."""

    async def fails(_call: StepContext, _args: Nothing) -> Nothing:
        raise error

    tool = ToolSpec(name="fails", description="", effect=EffectKind.READ, args=Nothing, result=Nothing, forward=fails)
    forward = activities_of([tool])[tool.name]
    call = StepContext(saga_id="s", step_no=1, key="s:1")
    with pytest.raises(ApplicationError) as caught:
        await ActivityEnvironment().run(forward, StepInput(call=call, args={}))
    return caught.value


async def test_a_long_provider_error_is_shortened_and_logged_in_full(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING):
        failed = await run_tool(ToolUnavailable(LONG))

    assert failed.message == as_one_line(LONG)
    assert "HTTP 500 at the provider <html>" in failed.message
    assert "the end of it" in caplog.text


async def test_of_a_provider_error_of_megabytes_only_the_start_is_read(caplog: pytest.LogCaptureFixture) -> None:
    # The end of what is searched lies within the card number.
    huge = "-" * (SEARCHED_CHARACTERS - 50) + "card 4242 4242 4242 4242" + " the end of it" * 200_000

    with caplog.at_level(logging.WARNING):
        await run_tool(ToolUnavailable(huge))

    assert "4242" not in caplog.text
    assert len(caplog.text) < 21_000
    assert "(cut: it had 2,900,006 characters)" in caplog.text


async def test_a_short_provider_error_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING):
        failed = await run_tool(ToolUnavailable("it is down"))

    assert (failed.message, caplog.text) == ("it is down", "")


async def test_an_invalid_result_is_reported_by_its_fields() -> None:
    with pytest.raises(ValidationError) as caught:
        Order.model_validate({"amount": 1})

    failed = await run_tool(caught.value)

    assert (failed.message, failed.non_retryable) == ("Order: plan: Field required", True)


def test_a_failure_is_one_line_but_a_refusal_reaches_the_model_up_to_a_kilobyte() -> None:
    async def forward(_call: StepContext, _args: Nothing) -> Nothing:
        return Nothing()

    tool = ToolSpec(name="t", description="", effect=EffectKind.READ, args=Nothing, result=Nothing, forward=forward)
    step = SagaStep.new(tool=tool, args={}, call=StepContext(saga_id="s", step_no=1, key="s:1"))

    step.fail(CallOutcome.UNKNOWN, CauseKind.UNKNOWN, LONG)
    assert step.forward.failure is not None
    assert step.forward.failure.message == f"t: {as_one_line(LONG)}"

    step.fail(CallOutcome.REFUSED, CauseKind.REFUSED, LONG)
    assert step.forward.failure.message == truncated(f"t: {LONG}")
    assert len(step.forward.failure.message) > len(as_one_line(LONG))


@pytest.mark.parametrize(
    ("message", "shown"),
    [
        ('order: {"status": "error", "message": "Sold out", "customer_id": "ada"}', "order: Sold out"),
        ('{"error": {"code": 7, "message": "Sold out"}}', "Sold out"),
        ('order: {"error": "Sold o', "order: Sold o"),
        ('order: [{"error": "Sold out"}]', "order: Sold out"),
        ('order: {"code": 7}', 'order: {"code": 7}'),
        ("use a name such as {city}", "use a name such as {city}"),
        ("sold out", "sold out"),
    ],
)
def test_a_refusal_in_json_is_shown_as_its_message(message: str, shown: str) -> None:
    assert without_json(message) == shown
