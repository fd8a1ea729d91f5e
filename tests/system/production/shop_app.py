"""A shop whose tools have neither keys nor probes. Its provider's ledger is a file in the working folder.

``python shop_app.py N`` places N orders through each entry point at once. With ``undo`` in place of N, a customer
orders twice, and undoes the last order; the program then prints its time. With ``chats:N``, N customers each ask a
question and then order, all at once.
"""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from langchain.agents import create_agent
from langchain.tools import tool

from countermand import Call, Countermand, Principal, Selection, compensable
from tests.support.own_graphs import Obedient

AT_ONCE = 8
QUESTION = "opening_hours:"


def post(entry: str) -> str:
    with Path("ledger").open("a") as ledger:
        ledger.write(f"{entry}\n")
    return entry


def reverse(call: Call[str]) -> None:
    post(f"undo {call.result}")


@compensable(undo=reverse, refusals=())
@tool
def reserve(what: str) -> str:
    """Reserve the stock of an order."""
    return post(f"reserve {what}")


@compensable(undo=reverse, refusals=())
@tool
def charge(what: str) -> str:
    """Charge for an order."""
    return post(f"charge {what}")


@tool
def opening_hours() -> str:
    """Say when the shop is open."""
    return "always"


def request_for(order: str) -> str:
    return f"reserve:{order} charge:{order}"


sagas = Countermand(name="shop")
graph: Any = create_agent(Obedient(script=[]), [reserve, charge, opening_hours])


async def through_wrap(order: str, user: str | None = None) -> str:
    agent = sagas.wrap(graph, principal=Principal(user=user or order))
    report = await sagas.areport(await agent.ainvoke({"messages": [request_for(order)]}))
    assert report is not None
    return report.state


async def place(orders: list[str], place_one: Callable[[str], Awaitable[str]]) -> list[str]:
    slots = asyncio.Semaphore(AT_ONCE)

    async def in_slot(order: str) -> str:
        async with slots:
            return await place_one(order)

    return await asyncio.gather(*map(in_slot, orders))


async def main(count: int) -> None:
    served = sagas.serve(graph, name="desk")

    async def through_chat(order: str) -> str:
        turn = await sagas.chat(served, principal=Principal(user=order)).asay(request_for(order))
        return turn.ending

    wrapped, chatted, lines = await asyncio.gather(
        place([f"wrap-{number}" for number in range(count)], through_wrap),
        place([f"chat-{number}" for number in range(count)], through_chat),
        sagas.arun_batch([request_for(f"batch-{number}") for number in range(count)], graph=served),
    )
    sys.stdout.write(" ".join([*wrapped, *chatted, *(line.ending for line in lines)]))


async def undo_last_order() -> None:
    ada = Principal(user="ada")
    await through_wrap("flight", ada.user)
    await through_wrap("hotel", ada.user)
    preview = await sagas.apreview_revoke(Selection(last=True), by="ada", scope=ada)
    await sagas.aconfirm_revoke(preview.id, by="ada", reason="undo that", scope=ada)
    sys.stdout.write(str(time.time()))


async def hold_chats(count: int) -> None:
    served = sagas.serve(sagas.wrap(graph, reads=["opening_hours"]), name="desk")

    async def visit(customer: str) -> str:
        chat = sagas.chat(served, principal=Principal(user=customer))
        return ",".join([(await chat.asay(text)).ending for text in (QUESTION, request_for(customer))])

    sys.stdout.write(" ".join(await asyncio.gather(*(visit(f"chat-{number}") for number in range(count)))))


if __name__ == "__main__":
    match sys.argv[1].split(":"):
        case ["undo"]:
            asyncio.run(undo_last_order())
        case ["chats", chats]:
            asyncio.run(hold_chats(int(chats)))
        case _:
            asyncio.run(main(int(sys.argv[1])))
