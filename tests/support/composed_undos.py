"""Undos that call a declared tool, in each way that it can be called."""

from collections.abc import Callable
from typing import Any

UNDOS: dict[str, Callable[[Any], Any]] = {
    "call": lambda book: lambda call: book(call.args["who"]),
    "invoke": lambda book: lambda call: book.invoke({"who": call.args["who"]}),
    "ainvoke": lambda book: lambda call: book.ainvoke({"who": call.args["who"]}),
}
