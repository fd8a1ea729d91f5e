"""The ways to make a script's calls as a saga.

In the script ``"hold:a, tool:b hold:c"``, a model makes one call, and then two in one message. ``tool`` is the tool
under test, and the word after the colon is the argument ``what``.
"""

import uuid
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, override

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command
from temporalio import workflow

from countermand import Countermand, CountermandError, Policy, SagaReport, SagaRolledBack, ToolRefused, ToolUnavailable
from countermand.agents.chat.served_graph import ServedGraph
from countermand.saga import workflow_saga
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import SagaOptions
from tests.integration.options.provider import Account, accounts
from tests.integration.options.tools import in_thread, section, undecorated
from tests.support.own_graphs import Scripted, chain
from tests.support.plans import Plan, PlannedStep

OWN_QUEUE = "own-workflows"

_plans: dict[str, Plan] = {}
"""The calls for each message. They are not in its text, since the policy trusts every value that a user has written."""


class _Model(Scripted):
    """Makes the calls for the user's last message. Its answer after a call with ``cut`` is cut off."""

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        since = max(place for place, message in enumerate(messages) if message.text in _plans)
        groups = _plans[messages[since].text].groups()
        steps = [*groups, ()][sum(isinstance(message, AIMessage) for message in messages[since:])]
        is_cut = not steps and groups[-1][0].args["what"] == "cut"
        answer = AIMessage(
            "" if steps else "Done.",
            tool_calls=[{"name": step.tool, "args": step.args, "id": uuid.uuid4().hex} for step in steps],
            usage_metadata={"input_tokens": 5, "output_tokens": 5, "total_tokens": 10},
            response_metadata={"finish_reason": "length" if is_cut else "stop"},
        )
        return ChatResult(generations=[ChatGeneration(message=answer)])


@workflow.defn(name="OptionsWorkflow", sandboxed=False)
class OwnWorkflow:
    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        try:
            async with workflow_saga(SagaOptions(retransmission_time=timedelta()), policy=plan.policy) as saga:
                for (step,) in plan.groups():
                    with suppress(ToolUnavailable):
                        await saga.run(served_tools()[step.tool], step.args)
        except SagaRolledBack as rolled_back:
            return rolled_back.report
        return saga.report()


class Application:
    """What the cells of a case share."""

    def __init__(self, sagas: Countermand, tools: list[Any], policy: Policy | None, *, has_threads: bool) -> None:
        self.sagas = sagas
        self.tools = {tool.name: tool for tool in tools}
        self.policy = policy
        self.saver = InMemorySaver() if has_threads else None
        self.subagent: Any = create_agent(_Model(script=[]), [*tools, undecorated("undeclared", "langchain")])
        self.agent: Any = self.subagent.copy({"checkpointer": self.saver})
        self.served: dict[object, ServedGraph] = {}


@dataclass
class Trial:
    """The runs of one cell, on one thread and one account.

    Attributes:
        report: The report of the last run, if its entry point gives one.
        error: What that run has raised, or the cause of a turn's rollback.
        events: The ``custom`` streams of its async runs.
    """

    app: Application = field(repr=False)
    enter: EntryPoint = field(repr=False)
    tool: str
    options: Mapping[str, object] = field(repr=False)
    id: str
    report: SagaReport | None = None
    error: str = ""
    events: list[object] = field(default_factory=list[object])
    checkpoint: dict[str, str] = field(default_factory=dict[str, str], repr=False)

    @property
    def account(self) -> Account:
        return accounts[self.id]

    @property
    def config(self) -> Any:
        return {"configurable": {"thread_id": self.id, **self.checkpoint}} if self.app.saver else {}

    async def run(self, script: str) -> None:
        message = uuid.uuid4().hex
        steps = tuple(tuple(map(self._step, group.split())) for group in script.split(","))
        _plans[message] = Plan(steps=steps, policy=self.app.policy or Policy())
        await self.say(message)

    async def say(self, message: str) -> None:
        """Send a message that has calls, or else the answer to an interrupt."""
        try:
            await self.enter(self, message)
        except (CountermandError, ValueError) as error:
            self.report = getattr(error, "report", None)
            self.error = str(error)

    def wrap(self, graph: Any) -> Any:
        return self.app.sagas.wrap(graph, **self._options_of("wrap"))

    def block(self) -> Any:
        options = self._options_of("transaction")
        if "idempotency_key" in options:
            options["idempotency_key"] += self.id
        return self.app.sagas.transaction(**options)

    def around(self, node: object) -> Any:
        return self.app.sagas.wrap(chain(node, checkpointer=self.app.saver), policy=self.app.policy)

    def _options_of(self, owner: str) -> dict[str, Any]:
        return {"policy": self.app.policy} | section(self.options, owner)

    def _step(self, call: str) -> PlannedStep:
        tool, what = call.split(":")
        return PlannedStep(tool=self.tool if tool == "tool" else tool, args={"account": self.id, "what": what})


EntryPoint = Callable[[Trial, str], Awaitable[None]]


def _input(message: str) -> object:
    return {"messages": [HumanMessage(message)]} if message in _plans else Command(resume=message)


async def _stream(trial: Trial, graph: Any, message: str) -> None:
    trial.events += await graph.ainvoke(_input(message), trial.config, stream_mode="custom", subgraphs=True)


async def _serve(trial: Trial, graph: Any, message: str) -> None:
    app = trial.app
    variant = (trial.enter, *section(trial.options, "wrap"))
    if variant not in app.served:
        app.served[variant] = app.sagas.serve(graph, name=f"agent{len(app.served)}")
    turn = await app.sagas.chat(app.served[variant], session=trial.id if app.saver else None).asay(message)
    trial.report = turn.saga
    trial.error = turn.saga.cause.message if turn.saga.cause else ""


def _delegating(trial: Trial) -> Any:
    """A graph whose node invokes the wrapped agent, so that ``wrap`` can't see it."""
    inner = trial.wrap(trial.app.subagent)

    async def delegate(state: object) -> object:
        return await inner.ainvoke(state)

    return trial.around(delegate)


# For the options of tools.


async def sync_wrap(trial: Trial, message: str) -> None:
    invoke = partial(trial.wrap(trial.app.agent).invoke, _input(message), trial.config)
    trial.report = trial.app.sagas.report(await in_thread(invoke))


async def async_wrap(trial: Trial, message: str) -> None:
    trial.report = trial.app.sagas.report(await trial.wrap(trial.app.agent).ainvoke(_input(message), trial.config))


async def block(trial: Trial, message: str) -> None:
    async with trial.block() as saga:
        for (step,) in _plans[message].groups():
            with suppress(ToolRefused, ToolUnavailable, ToolException):
                await trial.app.tools[step.tool].ainvoke(step.args)
    trial.report = saga.report


async def served(trial: Trial, message: str) -> None:
    await _serve(trial, trial.wrap(trial.app.agent), message)


async def own_workflow(trial: Trial, message: str) -> None:
    client = await trial.app.sagas.client()
    trial.report = await client.execute_workflow(OwnWorkflow.run, _plans[message], id=message, task_queue=OWN_QUEUE)


# For the options of ``wrap``.


async def outermost(trial: Trial, message: str) -> None:
    await _stream(trial, trial.wrap(trial.app.agent), message)


async def as_node(trial: Trial, message: str) -> None:
    await _stream(trial, trial.around(trial.wrap(trial.app.subagent)), message)


async def in_node(trial: Trial, message: str) -> None:
    await _stream(trial, _delegating(trial), message)


async def in_block(trial: Trial, message: str) -> None:
    async with trial.block() as saga:
        await outermost(trial, message)
    trial.report = saga.report


async def in_served(trial: Trial, message: str) -> None:
    await _serve(trial, _delegating(trial), message)


# For the options of ``transaction``.


async def block_in_block(trial: Trial, message: str) -> None:
    async with trial.app.sagas.transaction():
        await in_block(trial, message)


async def block_in_node(trial: Trial, message: str) -> None:
    async def node(_state: object) -> None:
        await block(trial, message)

    await _stream(trial, trial.around(node), message)


def entry_points_of(option: str) -> tuple[EntryPoint, ...]:
    if option.startswith("wrap."):
        return (outermost, as_node, in_node, in_block, served, in_served)
    if option.startswith("transaction."):
        return (block, in_block, block_in_block, block_in_node)
    return (sync_wrap, async_wrap, block, served, own_workflow)
