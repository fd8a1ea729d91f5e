# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""The agent of ``completion.py``, its kinds of tool, and the process in which a contender runs its orders."""

import asyncio
import json
import logging
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, override
from urllib.parse import quote

import httpx
from completion_provider import CLIENT_TIMEOUT, KILLS, NOT_PROCESSED, PARTS, UPDATED, Fault, Order
from langchain.agents import create_agent
from langchain.agents.middleware import ModelRetryMiddleware, ToolRetryMiddleware
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.tools import InjectedToolCallId, tool
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from pydantic import TypeAdapter

from countermand import (
    Call,
    Countermand,
    Matches,
    ProbeResult,
    SagaRolledBack,
    SagaState,
    compensable,
    irreversible,
    restorable,
)
from countermand.operations import settled
from countermand.saga.model.errors import TemporalUnreachable
from countermand.settings import Settings
from countermand.testing import OfflineModel
from countermand.tools import ProbeAnswer

KINDS = ("key", "probe", "irreversible", "classify", "read", "nothing")

Ending = Literal["committed", "compensated", "needs_attention", "raised"]
"""What is reported to an order's user. Without Countermand, a run that returns counts as committed."""

_MODEL_OUTAGE = 5.0
BETWEEN_STARTS = 3.0
"""Seconds. The orders start one after the other, so that load causes no further timeouts."""

_BETWEEN_RESUMES = 60.0
"""Seconds. A run that can't roll back is interrupted at its deadline, and its user comes back to resume it."""

_RETRIES = 4
"""With LangChain's default pauses, these bridge 15 seconds."""


class Contender(NamedTuple):
    """A way to run the agent. ``recovery_seconds`` is None for Countermand's default."""

    name: str
    title: str
    retries: bool
    is_wrapped: bool = False
    recovery_seconds: float | None = None


CONTENDERS = (
    Contender("plain", "LangGraph", retries=False),
    Contender("retrying", "LangGraph with retries", retries=True),
    Contender("interactive", "Countermand, deadline of 30 s", retries=True, is_wrapped=True),
    Contender("batch", "Countermand, deadline of 15 min", retries=True, is_wrapped=True, recovery_seconds=900),
)


class Overloaded(Exception):
    """What a model's client raises in an outage."""

    status_code = 529


class Clerk(OfflineModel):
    """Writes the items of the order that its user has named, one after the other."""

    orders: dict[str, Order]
    outages: dict[str, float]

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        name = messages[0].text
        order = self.orders[name]
        items = [order.faulty_item] if name == order.twin else order.items
        written = sum(message.type == "tool" for message in messages)
        if order.fault is Fault.MODEL_OUTAGE and written == order.position + 1:
            began = self.outages.setdefault(order.id, time.monotonic())
            if time.monotonic() < began + _MODEL_OUTAGE:
                raise Overloaded
        if written == len(items):
            return AIMessage("Done.")
        item = items[written]
        arguments = {"item": item} | (dict.fromkeys(PARTS, "booked") if order.is_update else {})
        return AIMessage("", tool_calls=[{"name": f"with_{order.kind}", "args": arguments, "id": f"{name}-{written}"}])


class Api:
    """The provider's client. ``answered`` has an event for each faulty item, which the response to a write sets."""

    def __init__(self, url: str, orders: Sequence[Order]) -> None:
        self.answered = {order.faulty_item: asyncio.Event() for order in orders}
        self._url = url
        self._http = httpx.AsyncClient(timeout=CLIENT_TIMEOUT, limits=httpx.Limits(max_connections=None))
        self._refused = {order.faulty_item for order in orders if order.fault is Fault.REFUSED_CONNECTION}
        # The orders that are killed must wait in their writes until all of them have got there.
        self._held = {order.faulty_item for order in orders if order.fault in KILLS}
        self._closed_port = socket.socket()
        self._closed_port.bind(("127.0.0.1", 0))

    async def send(self, method: str, item: str, parts: Sequence[str] = PARTS, key: str = "") -> Any:  # noqa: ANN401 - JSON
        """Send a request, and raise httpx's own errors."""
        url = self._url
        if item in self._refused and method in {"POST", "PUT"}:
            self._refused.remove(item)
            url = f"http://127.0.0.1:{self._closed_port.getsockname()[1]}"
        timeout = None if item in self._held else CLIENT_TIMEOUT
        headers = {"Idempotency-Key": key}
        body = None if method == "GET" else parts
        response = await self._http.request(method, f"{url}/{item}", json=body, headers=headers, timeout=timeout)
        if method != "GET" and item in self.answered:
            self.answered[item].set()
        return response.raise_for_status().json()


def plain_tools(api: Api) -> list[Any]:
    @tool
    async def with_key(item: str, call_id: Annotated[str, InjectedToolCallId]) -> str:
        """Add an item."""
        return await api.send("POST", item, key=call_id)

    async def add(item: str) -> str:
        """Add an item."""
        return await api.send("POST", item)

    @tool
    async def with_read(item: str, seat: str, meal: str) -> str:  # noqa: ARG001 - the parts have only one value
        """Update an item."""
        return await api.send("PUT", item)

    return [with_key, with_read, *(tool(f"with_{kind}")(add) for kind in KINDS if kind not in {"key", "read"})]


def classify(call: Call) -> Literal["busy"] | None:
    """Tell the provider's own HTTP 503 from that of a proxy."""
    is_own = isinstance(call.error, httpx.HTTPStatusError) and NOT_PROCESSED in call.error.response.text
    return "busy" if is_own else None


def creating_tools(api: Api) -> list[Any]:
    """The declared tools that create a record. None declares a delay, and none resumes a partial write."""

    async def remove(call: Call) -> None:
        await api.send("DELETE", f"{call.args['item']}/{call.result}")

    async def remove_by_key(call: Call) -> None:
        await api.send("DELETE", f"{call.args['item']}/{quote(call.key)}")

    async def find(call: Call) -> Matches | ProbeResult[Any]:
        records: dict[str, list[str]] = await api.send("GET", call.args["item"])
        for record, parts in records.items():
            if len(parts) < len(PARTS):
                return ProbeResult[Any](ProbeAnswer.INCOMPLETE, record)
        return Matches({record: record for record in records})

    @compensable(undo=remove_by_key, undo_by="key", refusals=())
    async def with_key(item: str, idempotency_key: str) -> str:
        """Add an item."""
        return await api.send("POST", item, key=idempotency_key)

    async def add(item: str) -> str:
        """Add an item."""
        return await api.send("POST", item)

    return [
        with_key,
        compensable(undo=remove, probe=find, refusals=())(tool("with_probe")(add)),
        irreversible(probe=find, approval="never", refusals=())(tool("with_irreversible")(add)),
        compensable(undo=remove, probe=find, classify=classify, refusals=())(tool("with_classify")(add)),
        compensable(undo=remove, refusals=())(tool("with_nothing")(add)),
    ]


def updating_tool(api: Api) -> Any:  # noqa: ANN401 - a tool
    async def read(call: Call) -> dict[str, str]:
        records = await api.send("GET", call.args["item"])
        return {part: "booked" if part in records.get(UPDATED, ()) else "free" for part in PARTS}

    async def write(call: Call) -> None:
        freed = [part for part, value in call.value.items() if value == "free"]
        await api.send("DELETE", f"{call.args['item']}/{UPDATED}", freed)

    @restorable(
        read=read,
        write=write,
        sets=lambda call: {part: call.args[part] for part in PARTS},
        locks="item:{args.item}",
        refusals=(),
    )
    async def with_read(item: str, seat: str, meal: str) -> str:  # noqa: ARG001 - the parts have only one value
        """Update an item."""
        return await api.send("PUT", item)

    return with_read


async def ending_of(agent: Any, sagas: Countermand | None, name: str, *, resumes: bool = False) -> Ending:  # noqa: ANN401 - a graph
    """Run an order, and wait until its report is final."""
    request = None if resumes else {"messages": [name]}
    try:
        # With LangGraph's default durability, a kill may come before the run's first checkpoint.
        while "__interrupt__" in await agent.ainvoke(request, {"configurable": {"thread_id": name}}, durability="sync"):
            request = None
            await asyncio.sleep(_BETWEEN_RESUMES)
    except SagaRolledBack as rolled_back:
        report = rolled_back.report
        if sagas is not None:
            report = await settled(await sagas.client(), report)
        return "compensated" if report.state is SagaState.COMPENSATED else "needs_attention"
    except TemporalUnreachable as error:
        print(f"{name}: {error}", file=sys.stderr)
        return "raised"
    except httpx.HTTPError, Overloaded:
        return "raised"
    return "committed"


async def run(
    contender: Contender, url: str, orders: list[Order], threads: str, *, is_victim: bool
) -> dict[str, Ending]:
    """Start the orders in which this process will be killed; or else resume those, and run all others."""
    orders = sorted(orders, key=lambda order: order.fault not in KILLS)
    if is_victim:
        orders = [order for order in orders if order.fault in KILLS]
    api = Api(url, orders if is_victim else [order for order in orders if order.fault not in KILLS])
    tools = [*creating_tools(api), updating_tool(api)] if contender.is_wrapped else plain_tools(api)
    middleware: list[Any] = []
    if contender.retries:
        middleware.append(ModelRetryMiddleware(max_retries=_RETRIES, on_failure="error"))
        middleware.append(ToolRetryMiddleware(max_retries=_RETRIES, on_failure="error"))

    async with AsyncExitStack() as stack:
        saver = await stack.enter_async_context(AsyncSqliteSaver.from_conn_string(threads))
        model = Clerk(orders={name: order for order in orders for name in (order.id, order.twin)}, outages={})
        agent: Any = create_agent(model, tools, middleware=middleware, checkpointer=saver)
        sagas = None
        if contender.is_wrapped:
            settings = Settings(recovery_seconds=contender.recovery_seconds)
            sagas = await stack.enter_async_context(Countermand(*tools, name=contender.name, settings=settings))
            agent = sagas.wrap(agent)

        async def ending_of_twin(order: Order) -> Ending:
            await api.answered[order.faulty_item].wait()
            return await ending_of(agent, sagas, order.twin)

        running: dict[str, asyncio.Task[Ending]] = {}
        for order in orders:
            resumes = order.fault in KILLS and not is_victim
            running[order.id] = asyncio.create_task(ending_of(agent, sagas, order.id, resumes=resumes))
            if order.fault is Fault.EQUAL_CONCURRENT:
                running[order.twin] = asyncio.create_task(ending_of_twin(order))
            if not resumes:
                await asyncio.sleep(BETWEEN_STARTS)
        return {order_id: await task for order_id, task in running.items()}


def main(name: str, url: str, plan: str, threads: str, endings: str, role: str) -> None:  # noqa: PLR0917 - a command line
    logging.disable()
    contender = next(contender for contender in CONTENDERS if contender.name == name)
    orders = TypeAdapter(list[Order]).validate_json(Path(plan).read_bytes())
    ended = asyncio.run(run(contender, url, orders, threads, is_victim=role == "victim"))
    Path(endings).write_text(json.dumps(ended), "utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
