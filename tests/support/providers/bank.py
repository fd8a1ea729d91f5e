"""A small bank, with one tool for each rule of the policy. They are LangChain tools, as in the README."""

from collections import defaultdict
from typing import Any

from langchain_core.tools import tool

from countermand import (
    Call,
    FrozenModel,
    Money,
    Principal,
    StepContext,
    ToolRefused,
    Toolset,
    ToolUnavailable,
    UndoResult,
    compensable,
    irreversible,
    read_only,
)

DECLINED, UNANSWERED = 402, 504
"""Amounts that the bank refuses, or books without answering."""

booked: dict[str, dict[str, int]] = defaultdict(dict)
"""The far side: by account, the amounts in effect, by key."""

principals: dict[str, set[tuple[str, Principal]]] = defaultdict(set)
"""By account, for whom the calls, probes and undos were made."""


class Posted(FrozenModel):
    code: str = "v1"


def _post(call: StepContext, account: str, amount: int = 100, voucher: str | None = None) -> Posted:  # noqa: ARG001 - for the policy
    """Debit an account."""
    principals[account].add(("call", call.principal))
    if amount == DECLINED:
        raise ToolRefused("declined")
    booked[account][call.key] = amount
    if amount == UNANSWERED:
        raise ToolUnavailable("no answer")
    return Posted()


def _reverse(call: Call) -> UndoResult:
    principals[call.args["account"]].add(("undo", call.step.principal))
    return UndoResult(effective=booked[call.args["account"]].pop(call.key, None) is not None)


def _find(call: Call) -> Posted | None:
    principals[call.args["account"]].add(("probe", call.step.principal))
    return Posted() if call.key in booked[call.args["account"]] else None


def _price(call: Call) -> Money:
    return Money(amount=call.args["amount"], currency="eur")


def _read(account: str, amount: int = 100) -> Posted:  # noqa: ARG001 - tests pass the same arguments to every tool
    """Read."""
    return Posted()


def _owns_voucher(call: Call) -> bool:
    return call.args["voucher"] == call.principal.user


_EFFECT: dict[str, Any] = {
    "probe": _find,
    "probe_by": "key",
    "price": _price,
    "alternatives": [],
    "idempotent": True,
    "ids": {"voucher": "voucher"},
}
_DEBITS: dict[str, dict[str, Any]] = {
    "redeem": {"ids": {}, "sensitive": ["voucher"]},
    "cash_in": {"ids": {}, "owns": _owns_voucher},
    "debit": {},
    "buy": {"purchase": "account"},
    "deliver": {"purchase": "account", "paid_by": "buy"},
}

BANK = Toolset(
    *(
        compensable(undo=_reverse, undo_by="fenced_key", **_EFFECT | options)(tool(name)(_post))
        for name, options in _DEBITS.items()
    ),
    irreversible(approval="always", **_EFFECT)(tool("wire")(_post)),
    read_only(ids={"code": "voucher"}, trusted_output=True)(tool("get_voucher")(_read)),
    read_only(trusted_output=False)(tool("read_letter")(_read)),
)
debit = BANK["debit"]
wire = BANK["wire"]
get_voucher = BANK["get_voucher"]
read_letter = BANK["read_letter"]
