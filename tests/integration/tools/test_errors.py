"""What the errors of real clients say about a call's effect, however the tool wraps them."""

import json
import sqlite3
from collections.abc import Callable, Generator
from datetime import timedelta
from functools import partial
from typing import Any

import httpx
import pytest
import sqlalchemy
import stripe
from langchain_core.tools import ToolException
from pydantic import TypeAdapter
from sqlalchemy.exc import IntegrityError, OperationalError

from countermand import Call, PartlyDone, ToolRefused
from countermand.saga.model.errors import (
    AtLeastPartlyDone,
    ClassifiedFault,
    PresumedRefusal,
    ToolError,
    ToolUnavailable,
)
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.types import EffectKind, FrozenModel
from countermand.tools.adapters.saga_tool import content_of
from countermand.tools.classifier import OutcomeClassifier
from countermand.tools.raised_errors import ToolErrorClassifier
from countermand.tools.results import ResultSerializer
from tests.support.sdk_errors import CLIENTS, NO_ANSWER, Provider, open_provider

Request = Callable[[], object]
Wrapper = Callable[[Request], object]


class BookingFailed(ToolException):
    pass


class ConnectionSoldOut(Exception):
    """A connecting flight is full."""


class Declined(TimeoutError):
    """A timeout with a harmless name."""


def direct(call: Request) -> None:
    call()


def explicit(call: Request) -> None:
    try:
        call()
    except Exception as error:
        raise ToolException("it failed") from error


def implicit(call: Request) -> None:
    try:
        call()
    except Exception:  # noqa: BLE001
        raise ToolException("it failed")  # noqa: B904


def from_none(call: Request) -> None:
    try:
        call()
    except Exception:  # noqa: BLE001
        raise ToolException("it failed") from None


def after_retries(call: Request) -> None:
    errors: list[Exception] = []
    try:
        call()
    except Exception as error:  # noqa: BLE001
        errors.append(error)
    raise ToolException(*errors)


def subclass(call: Request) -> None:
    try:
        call()
    except Exception as error:
        raise BookingFailed("it failed") from error


def nested(call: Request) -> None:
    subclass(partial(from_none, call))


@pytest.fixture(params=[direct, explicit, implicit, from_none, after_retries, subclass, nested])
def wrap(request: pytest.FixtureRequest) -> Wrapper:
    return request.param


@pytest.fixture
def provider() -> Generator[Provider]:
    with open_provider() as provider:
        yield provider


def raised_by(wrap: Wrapper, call: Request) -> Exception:
    with pytest.raises(Exception) as caught:  # noqa: PT011 - any
        wrap(call)
    return caught.value


def error_for(status: int, client: str, provider: Provider, wrap: Wrapper) -> Exception:
    provider.statuses = [status]
    write, _ = CLIENTS[client]
    return raised_by(wrap, lambda: write(provider.url))


def throw(error: Exception, cause: Exception | None = None) -> None:
    raise error from cause


def judge(error: Exception, **declared: Any) -> ToolError:
    defaults: dict[str, Any] = {"refusals": None}
    return ToolErrorClassifier(**defaults | declared).judge(error)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_rejection_is_a_refusal_only_if_it_is_declared(client: str, provider: Provider, wrap: Wrapper) -> None:
    error = error_for(400, client, provider, wrap)
    _, kind = CLIENTS[client]

    declared = judge(error, refusals=(kind,))
    undeclared = judge(error)

    assert (type(declared), str(declared)) == (ToolRefused, str(error))
    assert type(undeclared) is ClassifiedFault
    assert "always means that nothing happened, declare refusals=(" in str(undeclared)


def test_no_error_advises_a_shorter_window_for_late_requests() -> None:
    locked = sqlite3.OperationalError("database is locked")

    assert "lands_within" not in str(judge(locked, has_probe=True))
    assert "lands_within" not in str(judge(locked))


@pytest.mark.parametrize("client", CLIENTS)
def test_a_server_error_is_unknown_even_if_it_is_declared(client: str, provider: Provider, wrap: Wrapper) -> None:
    _, kind = CLIENTS[client]

    meaning = judge(error_for(500, client, provider, wrap), refusals=(kind, stripe.StripeError))

    assert type(meaning) is ClassifiedFault
    assert str(meaning).endswith("declare a probe, or take an idempotency_key)")
    assert "probe" not in without_detail(str(meaning)), "an operator does not read it"


@pytest.mark.parametrize("client", CLIENTS)
def test_a_lost_answer_is_unknown(client: str, provider: Provider, wrap: Wrapper) -> None:
    error = error_for(NO_ANSWER, client, provider, wrap)
    _, kind = CLIENTS[client]

    meaning = judge(error, refusals=(kind,))

    assert type(meaning) is ClassifiedFault
    assert str(meaning).endswith("declare a probe, or take an idempotency_key)")
    assert type(judge(error, is_read=True)) is ClassifiedFault


@pytest.mark.parametrize("client", CLIENTS)
def test_a_429_is_busy_only_if_that_is_declared(client: str, provider: Provider, wrap: Wrapper) -> None:
    error = error_for(429, client, provider, wrap)
    refusals = (CLIENTS[client][1], stripe.RateLimitError)
    always_busy = OutcomeClassifier(
        EffectKind.COMPENSABLE, {"classify": lambda _: "busy"}, ResultSerializer(FrozenModel), content_of
    )

    busy = always_busy.tool_error(error, Call({}))
    keyed = judge(error, idempotent=True, refusals=refusals)
    undeclared = judge(error)

    assert isinstance(busy, PresumedRefusal)
    assert (busy.busy, busy.retry_after) == (True, timedelta(seconds=1))
    assert isinstance(keyed, ToolUnavailable)
    assert keyed.retry_after == timedelta(seconds=1)
    assert type(judge(error, refusals=refusals)) is ToolRefused
    assert type(undeclared) is ClassifiedFault
    assert 'classify= return "busy"' in str(undeclared)


def test_a_429_to_a_read_may_follow_the_write(provider: Provider, wrap: Wrapper) -> None:
    provider.statuses = [429]

    error = raised_by(wrap, lambda: httpx.get(provider.url).raise_for_status())

    assert type(judge(error)) is ClassifiedFault
    assert "busy" not in str(judge(error))


@pytest.mark.parametrize(
    ("statement", "refusals", "expected"),
    [
        ("insert into seats values (null)", (IntegrityError,), ToolRefused),
        ("insert into seats values (null)", None, ClassifiedFault),
        ("insert into rooms values (1)", (IntegrityError,), ClassifiedFault),
        ("insert into rooms values (1)", (OperationalError,), ToolRefused),
    ],
)
def test_an_error_of_a_database(wrap: Wrapper, statement: str, refusals: Any, expected: type) -> None:
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).connect() as database:
        database.exec_driver_sql("create table seats (number int not null)")
        error = raised_by(wrap, lambda: database.exec_driver_sql(statement))

    assert type(judge(error, refusals=refusals)) is expected


@pytest.mark.parametrize(
    ("kind", "cause", "refusals", "expected"),
    [
        (ToolRefused, TimeoutError, None, ToolRefused),
        (ConnectionSoldOut, None, (ConnectionSoldOut,), ToolRefused),
        (ConnectionSoldOut, TimeoutError, (ConnectionSoldOut,), ToolRefused),
        (ConnectionSoldOut, None, None, ClassifiedFault),
        (Declined, None, (ConnectionSoldOut,), ClassifiedFault),
        (KeyError, ConnectionSoldOut, (ConnectionSoldOut,), ClassifiedFault),
        (KeyError, ToolRefused, None, ClassifiedFault),
        (ToolUnavailable, None, (ToolError,), ClassifiedFault),
        (ToolException, None, None, PresumedRefusal),
        (ToolException, None, (ConnectionSoldOut,), PresumedRefusal),
        (ToolException, None, (), ClassifiedFault),
        (BookingFailed, TimeoutError, (BookingFailed,), ToolRefused),
        (PartlyDone, None, None, PartlyDone),
        (PartlyDone, ToolRefused, None, PartlyDone),
        (PartlyDone, ToolException, None, PartlyDone),
        (PartlyDone, ConnectionSoldOut, (ConnectionSoldOut,), PartlyDone),
        (PartlyDone, ConnectionSoldOut, None, AtLeastPartlyDone),
        (PartlyDone, PartlyDone, None, AtLeastPartlyDone),
    ],
)
def test_only_types_and_declarations_decide(wrap: Wrapper, kind: Any, cause: Any, refusals: Any, expected: Any) -> None:
    error = raised_by(wrap, lambda: throw(kind("no"), cause and cause("why")))

    assert type(judge(error, refusals=refusals)) is expected


def test_a_wrapped_part_keeps_its_result(wrap: Wrapper) -> None:
    meaning = judge(raised_by(wrap, lambda: throw(PartlyDone("no cars left", result="flight"))))

    assert isinstance(meaning, PartlyDone)
    assert meaning.result == "flight"


def test_what_the_caller_is_handling_is_no_cause(wrap: Wrapper) -> None:
    try:
        int("many")
    except ValueError as already_handled:
        error = raised_by(wrap, lambda: throw(ToolException("no cars left")))
        meanings = [judge(error, already_handled=already_handled), judge(error)]
    else:
        meanings = []

    assert [type(meaning) for meaning in meanings] == [PresumedRefusal, ClassifiedFault]


def test_a_server_behind_a_tool_refuses_only_if_that_is_declared() -> None:
    error = ToolException("no cars left")

    undeclared = judge(error, forwards=True)

    assert type(undeclared) is ClassifiedFault
    assert str(undeclared).endswith("declare refusals=(ToolException,))")
    assert type(judge(error, forwards=True, refusals=(ToolException,))) is ToolRefused


@pytest.mark.parametrize("cause", [None, KeyError("lamp"), FileNotFoundError()])
def test_the_model_reads_the_tool_exception_of_a_read(cause: Exception | None) -> None:
    error = raised_by(direct, lambda: throw(ToolException("no such item"), cause))

    meaning = judge(error, is_read=True, forwards=True)

    assert (type(meaning), str(meaning)) == (ToolRefused, "no such item")


@pytest.mark.parametrize(
    "error",
    [Declined(), ConnectionResetError(), OSError(), Exception(), TypeError(), json.JSONDecodeError("no", "<html>", 0)],
    ids=repr,
)
def test_no_advice_would_hide_an_effect(error: Exception) -> None:
    assert str(judge(error)).endswith("declare a probe, or take an idempotency_key)")
    assert "declare" not in str(judge(error, idempotent=True))


def test_the_advice_survives_a_long_text() -> None:
    meaning = judge(ConnectionSoldOut("write to a@b.cd\n" * 100))

    assert as_one_line(masked_for_log(as_one_line(meaning))).endswith("declare refusals=(ConnectionSoldOut,))")


def test_the_text_of_a_hidden_cause_stays_hidden() -> None:
    assert "letmein" not in str(judge(raised_by(from_none, lambda: throw(KeyError("letmein")))))


def test_the_values_of_an_invalid_response_are_not_quoted() -> None:
    assert "letmein" not in str(judge(raised_by(direct, lambda: TypeAdapter(int).validate_python("letmein"))))
