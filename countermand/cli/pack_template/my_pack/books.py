"""Tools over a SQL database. An undo restores the rows that a call changed."""

from pathlib import Path

from pydantic import Field

from countermand import Frozen, ToolRefused, Trust
from countermand.tools.sql import Database, Rows, sql_tool

LIBRARY = Database("LIBRARY_DATABASE", default=f"sqlite:///{Path(__file__).parents[1] / 'books.db'}")


class FindBook(Frozen):
    """Find a book."""

    title: str


class LendBook(Frozen):
    """Lend a book."""

    book_id: int = Field(description="The book's id, from find_book.")
    borrower: str = Field(min_length=1)


class Book(Frozen):
    """A book; ``borrower`` is null if it is available."""

    id: int
    title: str
    borrower: str | None


# Agents may only lend a book that a tool returned to them.
@sql_tool(LIBRARY, effect="read", trust=Trust(result_ids={"id": "book"}))
def find_book(rows: Rows, args: FindBook) -> Book:
    """Find a book by its title."""
    books = rows.find("books", title=args.title)
    if not books:
        raise ToolRefused(f"there is no book {args.title!r}")
    return books[0].to(Book)


@sql_tool(LIBRARY, cost="free", trust=Trust(result_ids={"id": "book"}))
def lend_book(rows: Rows, args: LendBook) -> Book:
    """Lend an available book."""
    book = rows.get("books", args.book_id).to(Book)
    if book.borrower:
        raise ToolRefused(f"{book.title} is lent to {book.borrower}")
    return rows.update("books", args.book_id, borrower=args.borrower).to(Book)
