"""The pack: its tools, its team, and the record of a line in a batch file."""

from countermand import Agent, BatchRecord, Pack, Team

from . import books, courier


class LoanRecord(BatchRecord):
    """One loan."""

    title: str
    borrower: str

    def as_text(self) -> str:
        """The line as a customer would say it."""
        return f"Lend {self.title} to {self.borrower}"


LIBRARIAN = Agent(
    name="librarian",
    instructions=(
        "You lend books. Find the book first. Lend it only after the customer said who borrows it, and send a courier "
        "if asked to. When everything is done, call commit. If a part can't be done, call abort with the reason."
    ),
    tools=("find_book", "lend_book", "send_courier"),
)

PACK = Pack(
    books.find_book,
    books.lend_book,
    courier.send_courier,
    teams={"my_pack": Team(agents=(LIBRARIAN,))},
    batch_record=LoanRecord,
    examples=("Lend me Dune",),
)
