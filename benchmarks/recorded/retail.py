"""tau2 retail: do solved conversations still end in the benchmark's state, and what does a fault at a write leave?"""

import asyncio
import logging
import multiprocessing
import os
import signal
import sys
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, StructuredTool, ToolException
from temporalio.client import Client

from benchmarks.recorded.runs import Run, calls_of, model_of
from benchmarks.recorded.shop import Rows, Shop
from countermand import Call, Countermand, Principal, SagaRolledBack, compensable, read_only
from countermand.settings import Settings

PLAIN = "langgraph"
DEFAULTS = "countermand_defaults"
ALTERNATIVES = "countermand_alternatives"
ON_ERROR = "countermand_on_error"
SETTINGS = {
    PLAIN: "langgraph",
    ON_ERROR: "countermand, rollback=on_error",
    DEFAULTS: "countermand, defaults",
    ALTERNATIVES: "countermand, alternatives declared",
}
"""The plays without a fault, and their names in the results."""

SIDES = {PLAIN: "langgraph", DEFAULTS: "countermand, defaults"}
"""The plays with a fault, and their names in the results."""

FAULTS = ERROR, LOST, KILLED = "error", "lost_response", "killed"
"""A write fails in every attempt; its first response is lost; the process is killed after its effect."""

_ENDS: tuple[str, ...] = ("complete", "untouched", "between_messages", "within_a_message")
_PER_PROCESS = 48

_TARGETS = {"order_id", "user_id"}
"""With ``ALTERNATIVES``, a call may replace a refused one if it differs in anything but these."""


@dataclass
class Case:
    """One play of a run, with a fault at one of its writes, counted from 0.

    ``after_messages`` has the changed rows after each of the customer's messages.
    """

    number: int
    run: Run
    side: str
    fault: str = ""
    at: int = -1
    written: int = 0
    after_messages: list[Rows] = field(default_factory=list[Rows])
    reached: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def id(self) -> str:
        """The name of its database; also its tenant, from which an undo knows the database."""
        return f"{self.number}-{self.side}-{self.fault}-{self.at}"


_case = ContextVar[Case]("case")


class Desk:
    """The agent, with the plain tools and with the declared ones."""

    def __init__(self, shop: Shop, settings: Settings) -> None:
        self._shop, names = shop, shop.toolkit.get_tools()
        declared = [self._declare(self._tool(tool, keyed=shop.writes(name))) for name, tool in names.items()]
        self._tools = {PLAIN: [self._tool(tool, keyed=False) for tool in names.values()], ON_ERROR: declared}
        self._tools[DEFAULTS] = declared
        self._tools[ALTERNATIVES] = [
            self._declare(self._tool(tool, keyed=shop.writes(name)), with_alternatives=True)
            for name, tool in names.items()
        ]
        self.sagas = Countermand(*declared, name="retail", lease=timedelta(seconds=20), settings=settings)

    async def play(self, case: Case) -> list[bool]:
        """Play a conversation; returns for each call whether it failed."""
        _case.set(case)
        model = model_of(case.run)
        guarded = case.side != PLAIN
        terms: Any = {"principal": Principal(user=self._customer(case.run), tenant=case.id)}
        if case.side == ON_ERROR:
            terms["rollback"] = "on_error"
        agent: Any = create_agent(model, self._tools[case.side])  # pyright: ignore[reportUnknownVariableType]
        if guarded:
            agent = self.sagas.wrap(agent, **terms)
        messages: list[object] = []
        try:
            for text in model.said:
                try:
                    # tau2 makes the calls of one message in order.
                    state = await agent.ainvoke({"messages": [*messages, text]}, {"max_concurrency": 1})
                except SagaRolledBack as error:
                    # A refused call undoes only its message. An outage ends the conversation, on every side.
                    is_outage = case.fault == ERROR and case.reached.is_set()
                    if is_outage or case.side == ON_ERROR:
                        raise
                    state = error.state
                messages = state["messages"]
                case.after_messages.append(self._shop.changes(case.id))
        except SagaRolledBack, ConnectionError:
            if not case.reached.is_set():
                raise
        return [message.status == "error" for message in messages if isinstance(message, ToolMessage)]

    def _customer(self, run: Run) -> str | None:
        """The signed-in customer: the first one that the conversation names."""
        return next(filter(None, (self._shop.customer_of(call["args"]) for call in calls_of(run))), None)

    def _declare(self, tool: BaseTool, *, with_alternatives: bool = False) -> Any:  # noqa: ANN401 - a LangChain tool with a declaration
        owns = self._is_customer if tool.args.keys() & _TARGETS else None
        if not self._shop.writes(tool.name):
            return read_only(owns=owns)(tool)

        alternatives = sorted(tool.args.keys() - {*_TARGETS, "idempotency_key"}) if with_alternatives else []
        return compensable(
            undo=self._restore,
            undo_by="fenced_key",
            idempotent=True,
            refusals=(ValueError,),
            alternatives=alternatives,
            # Long enough for a call to wait until its process is killed.
            timeout=timedelta(hours=1),
            owns=owns,
        )(tool)

    def _is_customer(self, call: Call) -> bool:
        named = _TARGETS & call.args.keys()
        return all(self._shop.customer_of({name: call.args[name]}) == call.principal.user for name in named)

    async def _restore(self, call: Call) -> None:
        self._shop.undo(call.principal.tenant, call.key)

    def _tool(self, original: Any, *, keyed: bool) -> BaseTool:  # noqa: ANN401 - tau2's Tool
        async def call(idempotency_key: str = "", **args: object) -> str:
            case, writes = _case.get(), self._shop.writes(original.name)
            fault = case.fault if writes and case.written == case.at else None
            if fault == ERROR:
                case.reached.set()
                raise ConnectionError("the shop is down")
            try:
                result = self._shop.call(case.id, original.name, args, idempotency_key)
            except ValueError as error:
                raise ToolException(str(error)) from error
            case.written += writes
            if fault:
                case.reached.set()
                if fault == KILLED:
                    await asyncio.Future()
                raise ConnectionError("the response was lost")
            return result

        schema = original.params.model_json_schema()
        if keyed:
            schema["properties"]["idempotency_key"] = {"type": "string"}
        return StructuredTool(
            name=original.name, description=original.name, args_schema=schema, coroutine=call, handle_tool_error=True
        )


async def measure(runs: list[Run], shop: Shop, settings: Settings, client: Client) -> dict[str, object]:
    desk = Desk(shop, settings)
    solved = dict.fromkeys(SETTINGS.values(), 0)
    refused = 0
    without_fault: dict[tuple[int, str], Case] = {}
    with_fault: list[Case] = []
    async with desk.sagas:
        for number, run in enumerate(runs):
            solution = _solution(shop, number, run)
            failed_calls: dict[str, list[bool]] = {}
            for side, name in SETTINGS.items():
                case = without_fault[number, side] = Case(number, run, side)
                failed_calls[side] = await desk.play(case)
                solved[name] += shop.changes(case.id) == solution
            both = zip(failed_calls[PLAIN], failed_calls[ON_ERROR], strict=True)
            refused += sum(ours and not theirs for theirs, ours in both)

            writes = range(without_fault[number, PLAIN].written)
            faulty = [Case(number, run, side, fault, at) for side in SIDES for fault in FAULTS for at in writes]
            await asyncio.gather(*(_reach_fault(desk, case, finish=True) for case in faulty if case.fault != KILLED))
            with_fault += faulty
            print(f"tau2: {number + 1} of {len(runs)} conversations", file=sys.stderr)
        await _kill_at_writes(shop, settings, [case for case in with_fault if case.fault == KILLED])
        await _until_sagas_have_ended(client, desk.sagas.task_queue)

    ends = {fault: {name: dict.fromkeys(_ENDS, 0) for name in SIDES.values()} for fault in FAULTS}
    for case in with_fault:
        end = _end_of(shop.changes(case.id), without_fault[case.number, case.side].after_messages)
        ends[case.fault][SIDES[case.side]][end] += 1
    return {
        "conversations": len(runs),
        "in_solved_state": solved,
        "correct_calls_refused": refused,
        "faults": ends,
    }


async def _until_sagas_have_ended(client: Client, task_queue: str) -> None:
    running = f"TaskQueue = '{task_queue}' AND ExecutionStatus = 'Running'"
    async with asyncio.timeout(900):
        while (await client.count_workflows(running)).count:  # noqa: ASYNC110 - Temporal has no event for it
            await asyncio.sleep(1)


def _end_of(changes: Rows, after_messages: list[Rows]) -> str:
    """Where a fault has left a conversation, given the changes after each message of its play without a fault."""
    if changes == after_messages[-1]:
        return "complete"
    if not changes:
        return "untouched"
    return "between_messages" if changes in after_messages else "within_a_message"


def _solution(shop: Shop, number: int, run: Run) -> Rows:
    """The state that tau2 has judged as correct: that of the recorded calls, made directly on its tools."""
    for call in calls_of(run):
        with suppress(ValueError):
            shop.call(f"{number}-gold", call["name"], call["args"])
    return shop.changes(f"{number}-gold")


async def _reach_fault(desk: Desk, case: Case, *, finish: bool) -> asyncio.Task[list[bool]]:
    playing, reached = asyncio.create_task(desk.play(case)), asyncio.create_task(case.reached.wait())
    await asyncio.wait([playing, reached], return_when=asyncio.FIRST_COMPLETED)
    if finish or playing.done():
        await playing
    if not case.reached.is_set():
        raise RuntimeError(f"case {case.id} ended before its fault")
    return playing


async def _kill_at_writes(shop: Shop, settings: Settings, cases: list[Case]) -> None:
    """Play the cases in other processes, each of which is killed once all its cases are inside their write."""
    for first in range(0, len(cases), _PER_PROCESS):
        share = cases[first : first + _PER_PROCESS]
        process = multiprocessing.get_context("spawn").Process(target=_play_and_die, args=(shop, settings, share))
        process.start()
        await asyncio.to_thread(process.join)
        if process.exitcode != -signal.SIGKILL:
            raise RuntimeError(f"the process ended with {process.exitcode} before it was killed")


def _play_and_die(shop: Shop, settings: Settings, cases: list[Case]) -> None:
    async def play() -> None:
        desk = Desk(shop, settings)
        _waiting = [await _reach_fault(desk, case, finish=False) for case in cases]
        os.kill(os.getpid(), signal.SIGKILL)

    logging.disable(logging.WARNING)
    asyncio.run(play())
