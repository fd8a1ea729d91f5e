"""One call to the provider, in each form in which users write tools; and the other tools that cases call."""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

from langchain_core.tools import StructuredTool, tool

from countermand import FrozenModel, compensable, irreversible, read_only, restorable
from tests.integration.options import provider
from tests.integration.options.provider import Receipt, accounts
from tests.support.declarations import RAISES

FORMS = ("function", "langchain", "json_schema", "lifespan")
DECORATORS: dict[str, Any] = {each.__name__: each for each in (compensable, restorable, irreversible, read_only)}

_REQUIRED: dict[str, dict[str, object]] = {
    "compensable": {"undo": provider.undo},
    "restorable": {"read": provider.read, "write": provider.write, "sets": provider.sets, "locks": "{args.account}"},
    "irreversible": {"approval": "never"},
    "read_only": {},
}


class Order(FrozenModel):
    account: str
    what: str


class KeyedOrder(Order):
    idempotency_key: str


async def in_thread[T](work: Callable[[], T]) -> T:
    """Like ``asyncio.to_thread``, whose few threads the waiting cells would use up."""
    pool = ThreadPoolExecutor(1)
    done = pool.submit(copy_context().run, work)
    pool.shutdown(wait=False)
    return await asyncio.wrap_future(done)


def undecorated(name: str, form: str, *, takes_key: bool = False) -> Any:
    def plain(account: str, what: str) -> Receipt:
        """Call the provider."""
        return accounts[account].call(what)

    def keyed(account: str, what: str, idempotency_key: str) -> Receipt:
        """Call the provider."""
        assert idempotency_key
        return plain(account, what)

    function = keyed if takes_key else plain

    def forward(**arguments: str) -> object:
        return function(**arguments).model_dump()

    async def aforward(**arguments: str) -> object:
        return await in_thread(lambda: forward(**arguments))

    function.__name__ = name
    if form == "json_schema":
        schema = (KeyedOrder if takes_key else Order).model_json_schema()
        return StructuredTool(name=name, description="Call.", args_schema=schema, func=forward, coroutine=aforward)
    if form == "langchain":
        return tool(function)
    return function


def declare(name: str, form: str, kind: str, options: Mapping[str, object]) -> Any:
    """Declare a tool with the decorator ``kind``. The options have names like ``locks`` and ``restorable.read``."""
    keywords = _REQUIRED[kind] | section(options, "") | section(options, kind)
    if kind != "read_only":
        keywords = RAISES | keywords
    takes_key = keywords.get("undo_by") in {"key", "fenced_key"} or "probe_by" in keywords
    return DECORATORS[kind](**keywords)(undecorated(name, form, takes_key=takes_key))


def section(options: Mapping[str, object], owner: str) -> dict[str, Any]:
    """The options that are named ``<owner>.<name>``, by that name."""
    return {name.rpartition(".")[2]: value for name, value in options.items() if name.rpartition(".")[0] == owner}


def other_tools() -> list[Any]:
    return [
        declare("hold", "function", "compensable", {"price": "free"}),
        declare(
            "prepay", "function", "compensable", {"price": provider.price, "alternatives": [], "purchase": "account"}
        ),
        declare("spend", "function", "compensable", {"ids": {"what": "voucher"}}),
        declare("remit", "function", "compensable", {"sensitive": ("what",)}),
        declare("catalog", "function", "read_only", {"trusted_output": True}),
        declare("inbox", "function", "read_only", {"trusted_output": False}),
    ]
