"""A recorded result gets its Python types back, but only those that its tool declares: it may be forged."""

import base64
import json
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, NamedTuple

import ormsgpack
import pytest
from langchain_core.messages import ToolMessage
from langgraph.types import Command
from pydantic import BaseModel, SecretStr, v1
from typing_extensions import TypedDict

from countermand import ToolUnavailable
from countermand.saga.model.serialization import EXACT_VALUE, load
from countermand.tools.adapters.result_serialization import AnyResultSerializer, UntypedResult


class Cabin(Enum):
    ECONOMY = 1


class Seat(NamedTuple):
    row: int
    cabin: Cabin


@dataclass
class Ticket:
    seat: Seat
    note: object


class Fare(BaseModel):
    price: Decimal
    cabin: Cabin = Cabin.ECONOMY


class OldFare(v1.BaseModel):
    price: int


class Booking(TypedDict):
    tickets: list[Ticket]
    fare: Fare | None


TICKET = Ticket(Seat(7, Cabin.ECONOMY), date(2030, 1, 1))
COMMAND: Command[Any] = Command(update={"messages": [ToolMessage("booked", tool_call_id="1")]}, goto=[])


def stored(annotation: object, value: object) -> BaseModel:
    """A value that another process has recorded, after its way through Temporal."""
    return load(UntypedResult, AnyResultSerializer(annotation).record(value).model_dump(mode="json"))


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Booking, {"tickets": [TICKET], "fare": Fare(price=Decimal("9.50"))}),
        (list[Ticket] | None, [TICKET]),
        (dict[object, SecretStr], {1: SecretStr("pin")}),
        (dict[object, Fare], {1: Fare(price=Decimal(1))}),
        (Any, {"day": date(2030, 1, 1), "prices": {Decimal("9.50")}}),
        (Any, bytearray(b"\xff")),
        (Any, COMMAND),
    ],
)
def test_another_process_restores_declared_and_common_types(annotation: object, value: object) -> None:
    assert AnyResultSerializer(annotation).restore(stored(annotation, value)) == value


def test_a_model_of_pydantic_1_keeps_its_class() -> None:
    here = AnyResultSerializer(Any)

    # Such a model equals its dictionary, so the comparison needs its text.
    assert repr(here.restore(here.record([OldFare(price=9), date(2030, 1, 1)]))).startswith("[OldFare(price=9)")


def test_an_undeclared_class_is_restored_only_by_a_process_whose_tool_has_returned_it() -> None:
    here = AnyResultSerializer(Any)

    assert here.restore(here.record({"ticket": TICKET})) == {"ticket": TICKET}
    with pytest.raises(ToolUnavailable, match=r"contains a .*\.Cabin: add it to the tool's return type"):
        AnyResultSerializer(Any).restore(stored(Any, {"ticket": TICKET}))


@pytest.mark.parametrize("extension", range(6))
@pytest.mark.parametrize(("module", "function"), [("os", "mkdir"), ("this", "s")])
def test_a_forged_result_calls_and_imports_nothing(tmp_path: Path, extension: int, module: str, function: str) -> None:
    target = str(tmp_path / "called")
    for arguments in (target, [target], {"path": target}):
        call = ormsgpack.Ext(extension, ormsgpack.packb([module, function, arguments, "__call__"]))
        forged = {EXACT_VALUE: ["msgpack", base64.b64encode(ormsgpack.packb([call])).decode()]}

        AnyResultSerializer(Booking).restore(UntypedResult.model_validate(forged))

    assert ([*tmp_path.iterdir()], "this" in sys.modules) == ([], False)


def test_a_forged_result_can_not_choose_a_format_that_reads_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_TOKEN", "secret")
    document = json.dumps([{"lc": 1, "type": "secret", "id": ["SHOP_TOKEN"]}]).encode()
    forged = UntypedResult.model_validate({EXACT_VALUE: ["json", base64.b64encode(document).decode()]})

    with pytest.raises(TypeError):
        AnyResultSerializer(Any).restore(forged)
