"""An id is declared by its field's name or alias, and no declaration is silently ignored."""

from typing import Any

import pytest
from pydantic import BaseModel, Field

from countermand import read_only
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.policy.ownership import foreign_id, owned_ids


class Refund(BaseModel):
    reference: str = Field(alias="payment_id")
    source: str = Field(alias="from")


class Payment(BaseModel):
    payment_id: str = Field(alias="id")


async def look_up(refund: Refund) -> Payment:
    """Look up a payment."""
    return Payment(id=refund.reference)


def find(payment_id: str) -> dict[str, str]:
    return {"payment_id": payment_id}


@pytest.mark.parametrize(("field", "kind"), [("reference", "payment"), ("source", "account"), ("from", "account")])
def test_an_id_behind_an_alias_must_be_owned(field: str, kind: str) -> None:
    tool = read_only(ids={"payment_id": "payment", "from": "account"})(look_up).declaration

    assert foreign_id(tool, {"refund": {field: "x"}}, []) == (field, kind, "x")
    assert foreign_id(tool, {"refund": {field: "x"}}, [f"{kind}/x"]) is None
    assert owned_ids(tool, {"id": "x"}) == ["payment/x"]


def test_the_keys_of_a_mapping_of_ids_must_be_owned() -> None:
    @read_only(ids={"payments": "payment"})
    async def merge(payments: dict[str, str]) -> Payment:
        """Show the merge of payments into others."""
        return Payment(id=min(payments))

    tool = merge.declaration

    assert foreign_id(tool, {"payments": {"theirs": "a"}}, ["payment/a"]) == ("payments", "payment", "theirs")
    assert foreign_id(tool, {"payments": {"b": "a"}}, ["payment/a", "payment/b"]) is None


@pytest.mark.parametrize(("ids", "owned"), [({}, []), ({"result.payment_id": "payment"}, ["payment/x"])])
def test_a_name_alone_makes_no_id(ids: dict[str, str], owned: list[str]) -> None:
    tool = read_only(ids=ids)(find).declaration

    assert foreign_id(tool, {"payment_id": "x"}, []) is None
    assert owned_ids(tool, {"payment_id": "x"}) == owned


@pytest.mark.parametrize("options", [{"ids": {"form": "account"}}, {"sensitive": ["form"]}])
def test_a_misspelled_argument_is_rejected_whatever_the_tool_returns(options: dict[str, Any]) -> None:
    for function in (look_up, find):
        with pytest.raises(ToolDeclarationError, match=f"{min(options)} names 'form'"):
            read_only(**options)(function)
