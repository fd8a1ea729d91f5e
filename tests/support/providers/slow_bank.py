"""A provider whose transfers and refunds finish when a test says so, and a mailer behind the outbox."""

from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta

from temporalio.client import Client

from countermand import (
    Failed,
    FrozenModel,
    Guarantees,
    Pending,
    StepContext,
    ToolRefused,
    Toolset,
    UndoResult,
    compensable,
    irreversible,
)
from countermand.saga.model.reports import PendingStep
from countermand.saga.recovery.saga_reader import read_report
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

    def pending(self) -> Pending:
        url = "https://bank.example/confirm"
        return Pending(reference="tr_1", deadline=self.deadline, poll_after=self.poll_after, url=url)


class Paid(FrozenModel):
    receipt: int


class Item(FrozenModel):
    what: str


async def _refund_once(call: StepContext, args: Transfer, result: Paid) -> Pending | None:
    books = BOOKS[call.saga_id]
    books.refunds.append(f"receipt {result.receipt}")
    if args.refund_within:
        books.transfer = "refunding"
        return Pending(reference="re_1", deadline=args.refund_within, poll_after=args.poll_after)
    books.transfer = "refunded"
    return None


async def _recall(
    call: StepContext, args: Transfer, reference: str | None, undo_reference: str | None
) -> Pending | UndoResult | None:
    books = BOOKS[call.saga_id]
    assert reference == "tr_1"
    if undo_reference:
        return Pending(reference=undo_reference, deadline=args.deadline) if books.transfer == "refunding" else None
    if books.transfer == "paid":
        return await _refund_once(call, args, Paid(receipt=7))
    if args.can_stop:
        books.transfer = "stopped"
    return UndoResult(effective=args.can_stop)


async def _look_up(call: StepContext, args: Transfer) -> Paid | Pending | Failed | None:
    answers = {"pending": args.pending(), "paid": Paid(receipt=7), "declined": Failed(reason="no funds")}
    return answers.get(BOOKS[call.saga_id].transfer)


@compensable(undo=_recall, probe=_look_up, guarantees=Guarantees(late_calls_within=timedelta(seconds=10)))
async def slow_transfer(call: StepContext, args: Transfer) -> Paid | Pending:
    """Can be looked up, and recalled by its reference."""
    BOOKS[call.saga_id].transfer = "pending"
    return args.pending()


@compensable(undo=_refund_once)
async def blind_transfer(call: StepContext, args: Transfer) -> Paid | Pending:
    """Only reports back, and each request for a refund pays again."""
    BOOKS[call.saga_id].transfer = "pending"
    return args.pending()


async def _unbook(call: StepContext, args: Item) -> None:
    BOOKS[call.saga_id].booked.remove(args.what)


@compensable(undo=_unbook)
async def book_item(call: StepContext, args: Item) -> Item:
    """Books anything but a car."""
    if args.what == "car":
        raise ToolRefused("no cars left")
    BOOKS[call.saga_id].booked.append(args.what)
    return args


@irreversible(approval="never", outbox=True)
async def mail_later(call: StepContext, args: Item) -> Item:
    """Sends a mail at the commit."""
    if args.what == "bounce":
        raise ToolRefused("no such address")
    BOOKS[call.saga_id].mails.append(args.what)
    return args


@irreversible(approval="never")
async def mail_now(call: StepContext, args: Item) -> Item:
    """Sends a mail."""
    return await mail_later.declaration.forward(call, args)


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
