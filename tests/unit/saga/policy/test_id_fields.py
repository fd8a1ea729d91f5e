"""An id is recognized by its field's name or alias, and no declaration is silently ignored."""

import pytest
from pydantic import BaseModel, Field

from countermand import read_only
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.policy.ownership import foreign_id


class Refund(BaseModel):
    reference: str = Field(alias="payment_id")
    source: str = Field(alias="from")


class Payment(BaseModel):
    payment_id: str = Field(alias="id")


async def look_up(refund: Refund) -> Payment:
    """Look up a payment."""
    return Payment(id=refund.reference)


@pytest.mark.parametrize("field", ["reference", "source"])
def test_an_id_behind_an_alias_must_be_owned(field: str) -> None:
    declared = read_only(argument_ids={"from": "account"})(look_up)

    assert foreign_id(declared.declaration, {"refund": {field: "x"}}, [], [declared.declaration]) == f"{field} 'x'"
    assert (
        foreign_id(declared.declaration, {"refund": {field: "x"}}, ["payment/x", "account/x"], [declared.declaration])
        is None
    )


def test_the_keys_of_a_mapping_of_ids_must_be_owned() -> None:
    @read_only
    async def merge(payment_ids: dict[str, str]) -> Payment:
        """Show the merge of payments into others."""
        return Payment(id=min(payment_ids))

    assert (
        foreign_id(merge.declaration, {"payment_ids": {"theirs": "a"}}, ["payment/a"], [merge.declaration])
        == "payment_ids 'theirs'"
    )
    assert (
        foreign_id(merge.declaration, {"payment_ids": {"b": "a"}}, ["payment/a", "payment/b"], [merge.declaration])
        is None
    )


def test_a_misspelled_argument_is_rejected() -> None:
    with pytest.raises(ToolDeclarationError, match="argument_ids names 'form'"):
        read_only(argument_ids={"form": "account"})(look_up)
