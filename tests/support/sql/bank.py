"""Accounts in a database, and tools that many sagas use at once."""

from dataclasses import replace
from datetime import timedelta

from countermand import Execution, FrozenModel, PlannedStep, Toolset
from countermand.tools.sql import Rows, sql_tool
from tests.support.providers import pauses
from tests.support.sql.shop import DATABASE

SCHEMA = """
CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL CHECK (balance BETWEEN 0 AND 10000));
CREATE TABLE cards (id int PRIMARY KEY, account int, FOREIGN KEY (account) REFERENCES accounts (id) ON DELETE CASCADE);
"""


class Posting(FrozenModel):
    account: int
    amount: int


@sql_tool(DATABASE, cost="free")
def add_amount(rows: Rows, args: Posting) -> Posting:
    """Add to a balance, as a counter."""
    rows.add("accounts", args.account, balance=args.amount)
    return args


@sql_tool(DATABASE, cost="free")
def update_balance(rows: Rows, args: Posting) -> Posting:
    """Add to a balance by reading and writing it."""
    rows.update("accounts", args.account, balance=rows.get("accounts", args.account)["balance"] + args.amount)
    return args


@sql_tool(DATABASE, cost="free", execution=Execution(lock_timeout=timedelta()))
def set_balance_now(rows: Rows, args: Posting) -> Posting:
    """Set a balance without waiting."""
    rows.update("accounts", args.account, balance=args.amount)
    return args


@sql_tool(DATABASE, cost="free")
def insert_account(rows: Rows, args: Posting) -> Posting:
    """Open an account."""
    rows.insert("accounts", id=args.account, balance=args.amount)
    return args


@sql_tool(DATABASE, cost="free")
def insert_card(rows: Rows, args: Posting) -> Posting:
    """Issue a card."""
    rows.insert("cards", id=args.account, account=args.account)
    return args


add_locked = replace(add_amount.declaration, name="add_locked", locks=("account:{account}",))


def step(tool: str, account: int, amount: int = 0) -> PlannedStep:
    return PlannedStep(tool=tool, args={"account": account, "amount": amount})


TOOLS = Toolset(add_amount, add_locked, update_balance, set_balance_now, insert_account, insert_card, pauses.TOOLS)
