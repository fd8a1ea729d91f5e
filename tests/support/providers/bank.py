"""A small bank, with one tool for each rule of the policy. They are LangChain tools, as in the README."""

from collections import defaultdict
from typing import Any

from langchain_core.tools import tool

from countermand import (
    Cost,
    FrozenModel,
    Guarantees,
    Money,
    Principal,
    StepContext,
    ToolRefused,
    Toolset,
    ToolUnavailable,
    Trust,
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


def _reverse(call: StepContext, call_key: str, account: str) -> UndoResult:
    principals[account].add(("undo", call.principal))
    return UndoResult(effective=booked[account].pop(call_key, None) is not None)


def _find(call: StepContext, call_key: str, account: str) -> Posted | None:
    principals[account].add(("probe", call.principal))
    return Posted() if call_key in booked[account] else None


def _price(amount: int) -> Money:
    return Money(amount=amount, currency="eur")


def _read(account: str, amount: int = 100) -> Posted:  # noqa: ARG001 - tests pass the same arguments to every tool
    """Read."""
    return Posted()


def _owns_voucher(voucher_id: str, principal: Principal) -> bool:
    return voucher_id == principal.user


_EFFECT: dict[str, Any] = {
    "probe": _find,
    "cost": Cost(_price),
    "guarantees": Guarantees(idempotent=True, rejects_late_calls=True),
    "trust": Trust(argument_ids={"voucher": "voucher"}),
}
_DEBITS: dict[str, dict[str, Any]] = {
    "redeem": {"trust": Trust(sensitive=("voucher",))},
    "cash_in": {"trust": Trust(argument_ids={"voucher": "voucher"}, owns={"voucher": _owns_voucher})},
    "debit": {},
    "buy": {"cost": Cost(_price, purchase="account")},
    "deliver": {"cost": Cost(_price, purchase="account", paid_by="buy")},
}

BANK = Toolset(
    *(compensable(undo=_reverse, **_EFFECT | options)(tool(name)(_post)) for name, options in _DEBITS.items()),
    irreversible(approval="always", **_EFFECT)(tool("wire")(_post)),
    read_only(trust=Trust(result_ids={"code": "voucher"}))(tool("get_voucher")(_read)),
    read_only(trust=Trust(untrusted_output=True))(tool("read_letter")(_read)),
)
debit = BANK["debit"]
wire = BANK["wire"]
get_voucher = BANK["get_voucher"]
read_letter = BANK["read_letter"]
