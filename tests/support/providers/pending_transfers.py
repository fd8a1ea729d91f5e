"""A bank whose transfers stay pending."""

from datetime import timedelta

from countermand import Pending, compensable, irreversible


class Bank:
    def __init__(self, *, outbox: bool = False, poll_after: timedelta = timedelta(hours=1)) -> None:
        self.answer: object = None
        self.log: list[str] = []

        @compensable(
            undo=lambda call: self.recall(str(call.reference)),
            undo_by="reference",
            probe=lambda _: self.answer,
            probe_by="reference",
        )
        def pay(what: str) -> dict[str, int] | Pending:
            self.log.append(f"pay {what}")
            return Pending(
                reference="p1", deadline=timedelta(days=1), url="https://bank.example", poll_after=poll_after
            )

        @irreversible(approval="never", outbox=outbox, refusals=())
        async def mail(what: str) -> str:
            self.log.append(f"mail {what}")
            return "sent"

        self.tools = [pay, mail]

    def recall(self, reference: str) -> None:
        self.log.append(f"recall {reference}")
        self.answer = None
