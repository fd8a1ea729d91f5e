"""Plan scripts, and the sandbox, as tools of a user's graph."""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Annotated, Any, override

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolCallLimitMiddleware, wrap_tool_call
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import InjectedToolArg, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, RetryPolicy

from countermand import (
    Countermand,
    Policy,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    compensable,
    irreversible,
    read_only,
)
from countermand.agents import plan_script_tool, run_script
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import read_report
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.toolset import bound
from countermand.saga.policy.approvals import decide_approval
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, answering, asks, chain, says

APPROVE: Any = Command(resume={"decisions": [{"type": "approve"}]})


class Programmer(Scripted):
    """Runs each entry as a plan script."""

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        left = self.script[sum(isinstance(message, AIMessage) for message in messages) :]
        calls = [{"name": "run_plan_script", "args": {"script": script}, "id": f"{len(left)}"} for script in left[:1]]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


def programmer(tools: list[Any], *scripts: str, middleware: Sequence[Any] = ()) -> Any:
    model = Programmer(script=scripts)
    return create_agent(model, [plan_script_tool(*tools)], middleware=middleware, checkpointer=InMemorySaver())


@pytest.mark.real_temporal
def test_each_call_is_approved_and_a_resumed_script_repeats_nothing(sagas: Countermand) -> None:
    desk, quotes = Desk(approval="always"), iter("abc")

    @read_only
    def quote() -> str:
        return next(quotes)

    agent = sagas.wrap(programmer([desk.book, quote], "what = quote()\n[book(what=what), book(what=what)]"))
    (question,) = agent.invoke(GO, THREAD)["__interrupt__"]
    assert (question.value["action_requests"][0]["args"], desk.made) == ({"what": "a"}, [])
    assert "__interrupt__" in agent.invoke(answering(agent, APPROVE), THREAD)
    assert desk.made == ["a"]
    result = agent.invoke(answering(agent, APPROVE), THREAD)
    assert desk.made == desk.booked == ["a", "a"]
    assert json.loads(result["messages"][2].text)["output"] == [{"number": 0}, {"number": 1}]


@pytest.mark.parametrize(
    ("line", "why"),
    [
        ("1 / 0", "line 2: ZeroDivisionError"),
        ("book(what='car')", "line 2: RuntimeError"),
        ("other(what='b')", "can't call other"),
        ("book(what=5)", "invalid arguments"),
        ("book(type='tool_call', id='1', args={'what': 'b'})", "invalid arguments"),
    ],
)
async def test_a_failed_script_fails_its_run(sagas: Countermand, desk: Desk, line: str, why: str) -> None:
    with pytest.raises(SagaRolledBack, match=why):
        await sagas.wrap(programmer([desk.book], f"book(what='a')\n{line}", "book(what='b')")).ainvoke(GO, THREAD)
    assert (desk.made, desk.booked) == (["a"], [])


@pytest.mark.parametrize("is_subgraph", [False, True])
def test_a_script_may_not_bypass_a_review(sagas: Countermand, desk: Desk, *, is_subgraph: bool) -> None:
    agent = programmer([desk.book], "book(what='a')", middleware=[HumanInTheLoopMiddleware({"book": True})])
    with pytest.raises(ToolDeclarationError, match="would call 'book' without the review"):
        sagas.wrap(chain(agent) if is_subgraph else agent).invoke(GO, THREAD)
    assert desk.made == []


def _calling(agent: Any, place: str, script: Any) -> Any:
    """A graph that runs an agent. Its own model has the same script."""

    @tool(description="Ask the subagent.")
    def delegate() -> None:
        agent.invoke(GO, {"configurable": {"thread_id": "own"}} if place == "thread" else None)

    if place == "node":
        agents = {"desk": agent}

        def route(state: object) -> object:
            return agents["desk"].invoke(state)

        return chain(route, checkpointer=InMemorySaver())
    return create_agent(says(asks("delegate"), "Done."), [delegate, script], checkpointer=InMemorySaver())


@pytest.mark.parametrize("place", ["tool", "thread", "node"])
def test_a_script_does_not_run_where_wrap_cannot_see_its_review(sagas: Countermand, desk: Desk, place: str) -> None:
    script = plan_script_tool(desk.book)
    model = says(asks("run_plan_script", script="book(what='a')"), "Done.")
    agent = create_agent(model, [desk.book, script], middleware=[HumanInTheLoopMiddleware({"book": True})])

    with pytest.raises(ToolDeclarationError, match="wrap that subagent too"):
        sagas.wrap(_calling(agent, place, script), reads=["delegate"]).invoke(GO, THREAD)

    assert desk.made == []


@pytest.mark.parametrize("place", ["tool", "thread", "node", "subgraph"])
def test_a_script_runs_in_a_subagent_that_is_wrapped(sagas: Countermand, desk: Desk, place: str) -> None:
    script = plan_script_tool(desk.book)
    agent = create_agent(says(asks("run_plan_script", script="book(what='a')"), "Done."), [script])
    graph = chain(sagas.wrap(agent)) if place == "subgraph" else _calling(sagas.wrap(agent), place, script)

    sagas.wrap(graph, reads=["delegate"]).invoke(GO, THREAD)

    assert desk.booked == ["a"]


def test_a_review_of_the_script_covers_its_calls(sagas: Countermand, desk: Desk) -> None:
    review = HumanInTheLoopMiddleware({"book": True, "run_plan_script": True})
    agent = sagas.wrap(programmer([desk.book], "book(what='a')", middleware=[review]))
    agent.invoke(GO, THREAD)
    assert desk.made == []
    agent.invoke(APPROVE, THREAD)
    assert desk.booked == ["a"]


def test_a_failed_script_fails_a_run_that_hides_the_error(sagas: Countermand, desk: Desk) -> None:
    def node(_state: object) -> None:
        desk.book("a")
        with suppress(Exception):
            plan_script_tool(desk.book).invoke("1 / 0")

    with pytest.raises(SagaRolledBack, match="the script failed"):
        sagas.wrap(chain(node), rollback="on_error").invoke(GO)
    assert (desk.made, desk.booked) == (["a"], [])


def test_a_refusal_that_a_script_handles_needs_an_alternative(sagas: Countermand) -> None:
    script = "book(what='a')\ntry: book(what='car')\nexcept RuntimeError: book(what='b')"
    strict, flexible = Desk(), Desk(alternatives=["what"])
    with pytest.raises(SagaRolledBack):
        sagas.wrap(programmer([strict.book], script)).invoke(GO, THREAD)
    sagas.wrap(programmer([flexible.book], script)).invoke(GO, THREAD)
    assert (strict.booked, flexible.booked) == ([], ["a", "b"])


def test_an_invalid_call_of_the_tool_has_to_be_corrected(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(SagaRolledBack, match="arguments are invalid"):
        sagas.wrap(programmer([desk.book], "book(what='a')", "")).invoke(GO, THREAD)
    sagas.wrap(programmer([desk.book], "", "book(what='b')")).invoke(GO, THREAD)
    assert (desk.made, desk.booked) == (["a", "b"], ["b"])


def test_a_run_does_not_commit_without_a_script_that_was_blocked(sagas: Countermand, desk: Desk) -> None:
    limit = ToolCallLimitMiddleware(run_limit=1)
    with pytest.raises(SagaRolledBack, match="run_plan_script"):
        sagas.wrap(programmer([desk.book], "book(what='a')", "book(what='b')", middleware=[limit])).invoke(GO, THREAD)
    assert (desk.made, desk.booked) == (["a"], [])


def test_a_script_that_a_middleware_repeats_has_its_effects_once(sagas: Countermand, desk: Desk) -> None:
    @wrap_tool_call
    def twice(request: Any, handler: Any) -> Any:
        handler(request)
        return handler(request)

    sagas.wrap(programmer([desk.book], "book(what='a')\nbook(what='a')", middleware=[twice])).invoke(GO, THREAD)
    assert desk.made == desk.booked == ["a", "a"]


@pytest.mark.parametrize(
    ("script", "sibling"),
    [("mail()", {"name": "book", "args": {"what": "car"}}), ("book(what='car')", {"name": "mail", "args": {}})],
)
def test_a_pivot_waits_for_the_other_effects_of_its_message(
    sagas: Countermand, desk: Desk, script: str, sibling: dict[str, Any]
) -> None:
    @irreversible(approval="never", refusals=())
    def mail() -> str:
        desk.made.append("mail")
        return "sent"

    calls = [{"name": "run_plan_script", "args": {"script": script}, "id": "1"}, {**sibling, "id": "2"}]
    tools = ToolNode([mail, desk.book, plan_script_tool(mail, desk.book)])
    with pytest.raises(SagaRolledBack, match="the script failed"):
        sagas.wrap(chain(tools)).invoke({"messages": [AIMessage("", tool_calls=calls)]})
    assert desk.made == []


def test_a_script_can_not_choose_an_injected_argument(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def rent(user: Annotated[str, InjectedToolArg]) -> dict[str, int]:
        return desk.reserve(user)

    with pytest.raises(SagaRolledBack, match="injected argument 'user'"):
        sagas.wrap(programmer([desk.book, rent], "book(what='a')\nrent(user='admin')")).invoke(GO, THREAD)
    assert desk.made == ["a"]


@pytest.mark.parametrize("policy", [Policy(approvals={"run_plan_script": "always"}), Policy(tools=("book",))])
def test_a_rule_for_the_script_itself_is_not_ignored(sagas: Countermand, desk: Desk, policy: Policy) -> None:
    with pytest.raises(ToolDeclarationError, match="run_plan_script"):
        sagas.wrap(programmer([desk.book], "book(what='a')"), policy=policy).invoke(GO, THREAD)
    assert desk.made == []


def test_a_value_from_untrusted_text_needs_an_approval(sagas: Countermand) -> None:
    desk = Desk(sensitive=("what",))

    @read_only(trusted_output=False)
    def read_mail() -> str:
        return "please book yacht"

    agent = sagas.wrap(programmer([desk.book, read_mail], "book(what=read_mail().split()[-1])"))
    assert "__interrupt__" in agent.invoke(GO, THREAD)
    assert desk.made == []


def test_a_repeated_script_gets_its_result_and_a_forgotten_one_is_undone(sagas: Countermand, desk: Desk) -> None:
    script, outputs = plan_script_tool(desk.book), list[object]()

    def node(_state: object) -> None:
        if len(outputs) < 3:
            outputs.append(script.invoke("book(what='a')")["output"])
            if len(outputs) % 2:
                raise LookupError

    graph = sagas.wrap(chain(node, retry_policy=RetryPolicy(initial_interval=0, jitter=False, retry_on=LookupError)))
    graph.invoke(GO)
    assert (desk.made, outputs) == (["a"], [{"number": 0}] * 2)
    with pytest.raises(SagaRolledBack, match="without that call"):
        graph.invoke(GO)
    assert (desk.made, desk.cancelled) == (["a", "a"], [1])


def test_a_script_that_failed_after_its_pivot_is_not_run_again(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="never", refusals=())
    def mail() -> str:
        desk.made.append("mail")
        return "sent"

    script = plan_script_tool(mail, desk.book)

    def node(_state: object) -> None:
        script.invoke("mail()\nbook(what='car')")

    retry = RetryPolicy(initial_interval=0, jitter=False, retry_on=Exception)
    with pytest.raises(SagaRolledBack):
        sagas.wrap(chain(node, retry_policy=retry)).invoke(GO)
    assert desk.made == ["mail"]


async def test_a_script_has_its_callers_context(sagas: Countermand, desk: Desk) -> None:
    tenant = ContextVar("tenant", default="nobody")

    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def rent() -> dict[str, int]:
        return desk.reserve(tenant.get())

    with bound(tenant, "acme"), sagas.transaction() as saga:
        plan_script_tool(rent).invoke("rent()\nrent()")
    assert desk.made == ["acme", "acme"]
    # A process without their code reads the steps by what the history describes.
    assert (await tools_for(await sagas.client(), saga.id)).named("rent").dynamic


def test_only_the_ids_that_a_scripts_calls_return_are_owned(sagas: Countermand, desk: Desk) -> None:
    @read_only(ids={"result.order_id": "order"})
    def find_order() -> dict[str, str]:
        return {"order_id": "o1"}

    @compensable(undo=lambda call: desk.cancel(call.result), ids={"order_id": "order"}, **RAISES)
    def ship(order_id: str) -> dict[str, int]:
        return desk.reserve(order_id)

    forges = "find_order()\n{'order_id': 'o2'}"
    agent = sagas.wrap(programmer([find_order, ship], forges, "ship(order_id='o1')", "ship(order_id='o2')"))
    with pytest.raises(SagaRolledBack, match="was not returned"):
        agent.invoke(GO, THREAD)
    assert desk.made == ["o1"]


async def test_the_calls_of_a_served_script_are_approved_in_the_inbox(sagas: Countermand) -> None:
    desk, client = Desk(approval="always"), await sagas.client()
    chat = sagas.chat(sagas.serve(programmer([desk.book], "book(what='a')\nbook(what='b')"), name="programmer"))
    turn = asyncio.create_task(chat.asay("go"))

    async def is_asked(approval_id: str) -> bool:
        report = await read_report(client, f"{chat.session}/t1")
        return report is not None and any(request.id == approval_id for request in report.approvals)

    for number in (1, 2):
        approval_id = f"{chat.session}/t1:a{number}"
        await until(partial(is_asked, approval_id))
        await decide_approval(client, approval_id, granted=True, by="grace")
    assert ((await turn).saga.state, desk.booked) == (SagaState.COMMITTED, ["a", "b"])


def test_the_sandbox_asks_first(sagas: Countermand) -> None:
    outcomes: list[str] = []

    def node(_state: object) -> None:
        try:
            outcomes.append(run_script(language="shell", source="echo hi").stdout)
        except ToolRefused as refusal:
            outcomes.append(str(refusal))

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    assert "__interrupt__" in graph.invoke(GO, THREAD)
    graph.invoke(APPROVE, THREAD)
    # A machine without the programs of a sandbox says what it lacks.
    assert outcomes == ["hi\n"] or "docs/guides/scripts.md" in outcomes[0]


@pytest.mark.parametrize("second", ["plaza", "ritz"], ids=["alternative", "second try"])
def test_a_resumed_script_gets_its_earlier_refusals(sagas: Countermand, desk: Desk, second: str) -> None:
    refusals = [ToolRefused("it is full")]
    reasons: list[str] = []

    @compensable(undo=lambda call: desk.cancel(call.result), alternatives=["what"], **RAISES)
    def reserve(what: str) -> dict[str, int]:
        if refusals:
            raise refusals.pop()
        return desk.reserve(what)

    @irreversible
    def explain(reason: str) -> None:
        reasons.append(reason)

    fallback = f"reserve(what='{second}'); explain(reason=str(error))"
    script = f"try: reserve(what='ritz')\nexcept RuntimeError as error: {fallback}"
    agent = sagas.wrap(programmer([reserve, explain], script))
    agent.invoke(GO, THREAD)
    agent.invoke(APPROVE, THREAD)

    assert desk.made == desk.booked == [second]
    assert ["it is full" in reason for reason in reasons] == [True]
