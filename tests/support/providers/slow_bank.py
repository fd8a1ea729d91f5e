"""A provider whose transfers and refunds finish when a test says so, and a mailer behind the outbox."""

from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta

from langchain_core.tools import tool
from temporalio.client import Client

from countermand import (
    Call,
    Failed,
    FrozenModel,
    Pending,
    StepContext,
    ToolRefused,
    Toolset,
    UndoResult,
    compensable,
    irreversible,
)
from countermand.saga.history.load import read_report
from countermand.saga.model.reports import PendingStep
from countermand.testing.servers import until


@dataclass
class Books:
    """What the providers know of one saga."""

    transfer: str = ""
    refunds: list[str] = field(default_factory=list[str])
    booked: list[str] = field(default_factory=list[str])
    mails: list[str] = field(default_factory=list[str])


BOOKS: dict[str, Books] = defaultdict(Books)


class Transfer(FrozenModel):
    deadline: timedelta = timedelta(days=3)
    poll_after: timedelta = timedelta(hours=1)
    refund_within: timedelta | None = None
    can_stop: bool = True


def pending(deadline: timedelta, poll_after: timedelta) -> Pending:
    return Pending(reference="tr_1", deadline=deadline, poll_after=poll_after, url="https://bank.example/confirm")


class Paid(FrozenModel):
    receipt: int


class Item(FrozenModel):
    what: str


async def _refund_once(
    call: StepContext, refund_within: timedelta | None, poll_after: timedelta, result: Paid
) -> Pending | None:
    books = BOOKS[call.saga_id]
    books.refunds.append(f"receipt {result.receipt}")
    if refund_within:
        books.transfer = "refunding"
        return Pending(reference="re_1", deadline=refund_within, poll_after=poll_after)
    books.transfer = "refunded"
    return None


async def _recall(call: Call) -> Pending | UndoResult | None:
    books = BOOKS[call.step.saga_id]
    transfer = Transfer(**call.args)
    assert call.reference == "tr_1"
    if call.undo_reference:
        is_refunding = books.transfer == "refunding"
        return Pending(reference=call.undo_reference, deadline=transfer.deadline) if is_refunding else None
    if books.transfer == "paid":
        return await _refund_once(call.step, transfer.refund_within, transfer.poll_after, Paid(receipt=7))
    if transfer.can_stop:
        books.transfer = "stopped"
    return UndoResult(effective=transfer.can_stop)


async def _look_up(call: Call) -> Paid | Pending | Failed | None:
    answers = {
        "pending": pending(call.args["deadline"], call.args["poll_after"]),
        "paid": Paid(receipt=7),
        "declined": Failed(reason="no funds"),
    }
    return answers.get(BOOKS[call.step.saga_id].transfer)


@compensable(
    undo=_recall,
    undo_by="reference",
    probe=_look_up,
    probe_by="key",
    lands_within=timedelta(seconds=10),
    visible_within=timedelta(seconds=10),
).on_worker
@tool(args_schema=Transfer)
async def slow_transfer(
    call: StepContext, deadline: timedelta, poll_after: timedelta, **_for_undo: object
) -> Paid | Pending:
    """Can be looked up, and recalled by its reference."""
    BOOKS[call.saga_id].transfer = "pending"
    return pending(deadline, poll_after)


@compensable(
    undo=lambda call: _refund_once(call.step, call.args["refund_within"], call.args["poll_after"], call.result),
    refusals=(ToolRefused,),
).on_worker
@tool(args_schema=Transfer)
async def blind_transfer(
    call: StepContext, deadline: timedelta, poll_after: timedelta, **_for_undo: object
) -> Paid | Pending:
    """Only reports back, and each request for a refund pays again."""
    BOOKS[call.saga_id].transfer = "pending"
    return pending(deadline, poll_after)


async def _unbook(call: Call) -> None:
    BOOKS[call.step.saga_id].booked.remove(call.args["what"])


@compensable(undo=_unbook, refusals=(ToolRefused,)).on_worker
async def book_item(call: StepContext, what: str) -> Item:
    """Books anything but a car."""
    if what == "car":
        raise ToolRefused("no cars left")
    BOOKS[call.saga_id].booked.append(what)
    return Item(what=what)


@irreversible(approval="never", outbox=True, refusals=(ToolRefused,)).on_worker
async def mail_later(call: StepContext, what: str) -> Item:
    """Sends a mail at the commit."""
    if what == "bounce":
        raise ToolRefused("no such address")
    BOOKS[call.saga_id].mails.append(what)
    return Item(what=what)


@irreversible(approval="never", refusals=(ToolRefused,)).on_worker
async def mail_now(call: StepContext, what: str) -> Item:
    """Sends a mail."""
    return await mail_later.declaration.forward(call, Item(what=what))


SLOW_BANK = Toolset(slow_transfer, blind_transfer, book_item, mail_later, mail_now)


async def awaited(client: Client, saga_id: str) -> PendingStep:
    """Wait until a saga waits."""
    shown: list[PendingStep] = []

    async def is_shown() -> bool:
        report = await read_report(client, saga_id)
        shown.extend(report.pending if report else ())
        return bool(shown)

    await until(is_shown)
    return shown[0]
