"""The values that a batch's lines give to the graph's context and config."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, NotRequired, TypedDict

import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import Runtime
from pydantic import AfterValidator, BaseModel, Field

from countermand import Countermand, CountermandError
from countermand.tools import JsonObject
from tests.support.own_graphs import Desk, chain


@dataclass
class AsDataclass:
    account: str
    may_book: bool = False


class AsTypedDict(TypedDict):
    account: str
    may_book: NotRequired[bool]


class AsModel(BaseModel):
    account: str = Field(max_length=3)
    may_book: bool = False


TEMPLATES = {"account": "{account}", "may_book": "{entitled}"}
LINES: list[JsonObject] = [
    {"text": "go", "account": 7, "entitled": True},
    {"text": "go", "account": 8, "entitled": False},
]


def clerk(desk: Desk, schema: Any) -> Any:
    def book(state: MessagesState, runtime: Runtime[Any]) -> None:  # noqa: ARG001 - LangGraph passes it
        context = runtime.context if schema is AsTypedDict else vars(runtime.context)
        if context["may_book"]:
            desk.book(context["account"])

    builder: Any = StateGraph(MessagesState, context_schema=schema)
    return builder.add_node(book).add_edge(START, "book").compile()


@pytest.mark.parametrize("schema", [AsDataclass, AsTypedDict, AsModel])
def test_values_get_the_types_of_their_fields(sagas: Countermand, desk: Desk, schema: type, tmp_path: Path) -> None:
    served = sagas.serve(clerk(desk, schema), name="contexts")
    file = tmp_path / "lines.csv"
    file.write_text("text,account,entitled\ngo,007,yes\ngo,008,false\n")

    sagas.run_batch(LINES, graph=served, again=True, context=TEMPLATES)
    sagas.run_batch(file, graph=served, again=True, context=TEMPLATES)

    assert desk.booked == ["007", "7"]


@pytest.mark.parametrize(
    ("schema", "templates", "last", "error"),
    [
        (AsTypedDict, TEMPLATES, {"entitled": "perhaps"}, "lines:3: context: may_book is 'perhaps'"),
        (AsDataclass, TEMPLATES, {"account": 4242424242424242}, "lines:3: id: it seems to have a card number"),
        (AsDataclass, TEMPLATES, {"text": "block IMEI 490154203237518"}, "lines:3: text: it seems to have a card"),
        (AsModel, TEMPLATES, {"account": "too long"}, "lines:3: context: AsModel: account"),
        (AsDataclass, {"may_book": "{entitled}"}, {}, "lines:1: context: .*missing .*'account'"),
    ],
)
def test_no_line_starts_if_one_does_not_fit(
    sagas: Countermand, desk: Desk, *, schema: type, templates: dict[str, str], last: JsonObject, error: str
) -> None:
    served = sagas.serve(clerk(desk, schema), name="contexts")

    with pytest.raises(CountermandError, match=error):
        sagas.run_batch(
            [*LINES, LINES[0] | last], graph=served, again=True, context=templates, configurable={"id": "{account}"}
        )

    assert desk.made == []


def test_a_models_validators_run_once_and_its_aliases_lose_no_value(sagas: Countermand, desk: Desk) -> None:
    class Context(BaseModel):
        account: Annotated[str, AfterValidator(lambda number: f"account-{number}")]
        may_book: bool = Field(default=True, alias="mayBook")

    sagas.run_batch(LINES, graph=sagas.serve(clerk(desk, Context), name="contexts"), again=True, context=TEMPLATES)

    assert desk.booked == ["account-7"]


def test_false_stays_false_in_the_config(sagas: Countermand, desk: Desk) -> None:
    def book(_state: MessagesState, config: RunnableConfig) -> None:
        values = config.get("configurable", {})
        if values["may_book"]:
            desk.book(str(values["account"]))

    sagas.run_batch(LINES, graph=sagas.serve(chain(book), name="configs"), again=True, configurable=TEMPLATES)

    assert desk.booked == ["7"]
