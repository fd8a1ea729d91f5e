"""A small bank, with one tool for each rule of the policy."""

from collections import defaultdict
from dataclasses import replace

from countermand import (
    Frozen,
    Money,
    Principal,
    Probed,
    StepContext,
    ToolRefused,
    Toolset,
    ToolUnavailable,
    Trust,
    Undone,
)
from countermand.saga.model.options import Execution, Guarantees
from countermand.saga.model.types import Effect
from countermand.tools import ProbeAnswer, Tool
from countermand.tools.options import with_trust

DECLINED, UNANSWERED = 402, 504
"""Amounts that the bank refuses, or books without answering."""

booked: dict[str, dict[str, int]] = defaultdict(dict)
"""The far side: by account, the amounts in effect, by key."""

principals: dict[str, set[tuple[str, Principal]]] = defaultdict(set)
"""By account, for whom the calls, probes and undos were made."""


class Posting(Frozen):
    account: str
    amount: int = 100
    voucher: str | None = None


class Posted(Frozen):
    code: str = "v1"


async def _post(call: StepContext, args: Posting) -> Posted:
    principals[args.account].add(("call", call.principal))
    if args.amount == DECLINED:
        raise ToolRefused("declined")
    booked[args.account][call.key] = args.amount
    if args.amount == UNANSWERED:
        raise ToolUnavailable("no answer")
    return Posted()


async def _reverse(call: StepContext, args: Posting, _result: Posted | None) -> Undone:
    principals[args.account].add(("undo", call.principal))
    return Undone(effective=booked[args.account].pop(call.step_key, None) is not None)


async def _find(call: StepContext, args: Posting) -> Probed[Posted]:
    principals[args.account].add(("probe", call.principal))
    landed = call.step_key in booked[args.account]
    return Probed(ProbeAnswer.LANDED, Posted()) if landed else Probed(ProbeAnswer.NOT_LANDED)


async def _price(args: Posting) -> Money:
    return Money(amount=args.amount, currency="eur")


async def _read(_call: StepContext, _args: Posting) -> Posted:
    return Posted()


def _owns_voucher(voucher_id: str, principal: Principal) -> bool:
    return voucher_id == principal.user


debit = Tool(
    name="debit",
    description="Debit an account.",
    effect=Effect.COMPENSABLE,
    args=Posting,
    result=Posted,
    forward=_post,
    undo=_reverse,
    undo_name="reverse_debit",
    probe=_find,
    price=_price,
    undoes_by_key=True,
    execution=Execution(parallel=True),
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    trust=Trust(argument_ids={"voucher": "voucher"}),
)
wire = replace(debit, name="wire", effect=Effect.IRREVERSIBLE, undo=None, undo_name=None, approval="always")
buy = replace(debit, name="buy", purchase="account")
deliver = replace(buy, name="deliver", paid_by="buy")
_READER = Tool(name="", description="Read.", effect=Effect.READ, args=Posting, result=Posted, forward=_read)
get_voucher = replace(_READER, name="get_voucher", trust=Trust(result_ids={"code": "voucher"}))
read_letter = replace(_READER, name="read_letter", trust=Trust(untrusted_output=True))
redeem = with_trust(replace(debit, name="redeem"), Trust(sensitive=("voucher",)))
cash_in = with_trust(
    replace(debit, name="cash_in"), Trust(argument_ids={"voucher": "voucher"}, owns={"voucher": _owns_voucher})
)
BANK = Toolset(redeem, cash_in, debit, wire, buy, deliver, get_voucher, read_letter)
