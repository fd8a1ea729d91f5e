"""A transfer at a bank whose undo fails for a while."""

from datetime import datetime, timedelta

from temporalio import activity

from countermand import Call, FrozenModel, Pending, ToolRefused, Toolset, ToolUnavailable, UndoResult, compensable
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep


class Entry(FrozenModel):
    account: str


TRANSFER = [PlannedStep(tool="post", args={"account": account}) for account in ("debit", "credit", "closed")]


class Bank:
    """It can't reverse a credit for as long as its outage lasts, by Temporal's clock."""

    def __init__(self, outage: timedelta) -> None:
        self.outage, self.reversed = outage, list[str]()
        self.pending_debit = False
        self._down_since: datetime | None = None

        async def reverse(call: Call) -> UndoResult | Pending:
            now = activity.info().scheduled_time
            self._down_since = self._down_since or now
            if call.args["account"] == "credit" and now - self._down_since < self.outage:
                raise ToolUnavailable("down for customer Ada")
            if call.args["account"] == "debit" and self.pending_debit:
                return Pending(reference="r1", deadline=timedelta(days=1))
            self.reversed.append(call.args["account"])
            return UndoResult(effective=True)

        @compensable(undo=reverse, **RAISES)
        async def post(account: str) -> Entry:
            """Post an entry."""
            if account == "closed":
                raise ToolRefused("the account is closed")
            return Entry(account=account)

        self.tools = Toolset(post)
