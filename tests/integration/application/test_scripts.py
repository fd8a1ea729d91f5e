# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false
"""Plan scripts, and the sandbox, as tools of a user's graph."""

import asyncio
from contextvars import ContextVar
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, RetryPolicy
from typing_extensions import override

from countermand import Countermand, SagaRolledBack, SagaState, ToolRefused, compensable, irreversible, read_only
from countermand.agents import plan_script_tool, run_script
from countermand.saga.model.toolset import bound
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.sagas import read_report
from countermand.saga.recovery.undo_saga import tools_for
from countermand.testing import until
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain

APPROVE: Any = Command(resume={"decisions": [{"type": "approve"}]})


class Programmer(Scripted):
    """Runs each entry as a plan script."""

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        left = self.script[sum(isinstance(message, AIMessage) for message in messages) :]
        calls = [{"name": "run_plan_script", "args": {"script": script}, "id": f"{len(left)}"} for script in left[:1]]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


def programmer(tools: list[Any], *scripts: str) -> Any:
    return create_agent(Programmer(script=scripts), [plan_script_tool(*tools)], checkpointer=InMemorySaver())


@pytest.mark.real_temporal
def test_one_approval_covers_the_plan_that_it_showed(sagas: Countermand) -> None:
    desk, quotes = Desk(approval="always"), iter("abc")

    @read_only
    def quote() -> dict[str, str]:
        return {"what": next(quotes)}

    agent = sagas.wrap(programmer([desk.book, quote], "book(what=quote()['what'])\nbook(what='z')"))
    (question,) = agent.invoke(GO, THREAD)["__interrupt__"]
    plan = question.value["action_requests"][0]["args"]["plan"]
    assert ([line["args"]["what"] for line in plan], desk.made) == (["a", "z"], [])
    agent.invoke(APPROVE, THREAD)
    assert desk.booked == ["a", "z"]


def test_an_edited_script_is_shown_with_its_plan_before_it_runs(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    agent = sagas.wrap(programmer([desk.book], "book(what='a')"))
    agent.invoke(GO, THREAD)
    action = {"name": "run_plan_script", "args": {"script": "book(what='b')"}}
    assert "__interrupt__" in agent.invoke(
        Command(resume={"decisions": [{"type": "edit", "edited_action": action}]}), THREAD
    )
    agent.invoke(APPROVE, THREAD)
    assert desk.made == ["b"]


def test_a_call_that_the_approved_plan_does_not_have_is_refused(sagas: Countermand) -> None:
    desk = Desk(approval="always")
    agent = sagas.wrap(programmer([desk.book], "if book(what='a').get('number') == 0:\n    book(what='b')"))
    agent.invoke(GO, THREAD)
    assert "approval of its own" in agent.invoke(APPROVE, THREAD)["messages"][2].text
    assert (desk.made, desk.booked) == (["a"], [])


def test_a_failed_script_is_undone_and_may_be_corrected(sagas: Countermand, desk: Desk) -> None:
    sagas.wrap(programmer([desk.book], "book(what='a')\nbook(what='car')", "book(what='b')")).invoke(GO, THREAD)
    assert (desk.made, desk.booked) == (["a", "b"], ["b"])


@pytest.mark.parametrize(
    ("line", "why"), [("other(what='b')", "can't call other"), ("book(what=5)", "invalid arguments")]
)
def test_a_script_that_would_fail_is_never_run(sagas: Countermand, desk: Desk, line: str, why: str) -> None:
    @compensable(undo=desk.cancel)
    def other(what: str) -> dict[str, int]:
        return desk.reserve(what)

    with pytest.raises(SagaRolledBack, match=why), sagas.transaction():
        plan_script_tool(desk.book)(script=f"book(what='a')\n{line}")
    assert (desk.made, other.name) == ([], "other")


def test_a_repeated_script_gets_its_result_and_a_forgotten_one_is_undone(sagas: Countermand, desk: Desk) -> None:
    script, outputs = plan_script_tool(desk.book), list[object]()

    def node(_state: object) -> None:
        if len(outputs) < 3:
            outputs.append(script(script="book(what='a')")["output"])
            if len(outputs) % 2:
                raise LookupError

    graph = sagas.wrap(chain(node, retry_policy=RetryPolicy(initial_interval=0, jitter=False, retry_on=LookupError)))
    graph.invoke(GO)
    assert (desk.made, outputs) == (["a"], [{"number": 0}] * 2)
    with pytest.raises(SagaRolledBack, match="without that call"):
        graph.invoke(GO)
    assert (desk.made, desk.cancelled) == (["a", "a"], [1])


def test_a_script_that_failed_after_its_pivot_is_not_run_again(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="never")
    def mail() -> str:
        desk.made.append("mail")
        return "sent"

    script = plan_script_tool(mail, desk.book)

    def node(_state: object) -> None:
        script(script="mail()\nbook(what='car')")

    retry = RetryPolicy(initial_interval=0, jitter=False, retry_on=ToolRefused)
    with pytest.raises(SagaRolledBack):
        sagas.wrap(chain(node, retry_policy=retry)).invoke(GO)
    assert desk.made == ["mail"]


async def test_a_script_has_its_callers_context(sagas: Countermand, desk: Desk) -> None:
    tenant = ContextVar("tenant", default="nobody")

    @compensable(undo=desk.cancel)
    def rent() -> dict[str, int]:
        return desk.reserve(tenant.get())

    with bound(tenant, "acme"), sagas.transaction() as saga:
        plan_script_tool(rent)(script="rent()\nrent()")
    assert desk.made == ["acme", "acme"]
    # A process without their code reads the steps by what the history describes.
    assert (await tools_for(await sagas.client(), saga.id)).named("rent").dynamic


def test_only_the_ids_that_a_scripts_calls_return_are_owned(sagas: Countermand, desk: Desk) -> None:
    @read_only
    def find_order() -> dict[str, str]:
        return {"order_id": "o1"}

    @compensable(undo=desk.cancel)
    def ship(order_id: str) -> dict[str, int]:
        return desk.reserve(order_id)

    script = plan_script_tool(find_order, ship)
    with sagas.transaction(rollback="on_error"):
        script(script="find_order()\n{'order_id': 'o2'}")
        with pytest.raises(ToolRefused, match="was not returned"):
            ship("o2")
        with pytest.raises(ToolRefused, match="was not returned"):
            script(script="ship(order_id='o2')")
        ship("o1")
    assert desk.booked == ["o1"]


async def test_a_served_script_is_approved_in_the_inbox(sagas: Countermand) -> None:
    desk, client = Desk(approval="always"), await sagas.client()
    chat = sagas.chat(sagas.serve(programmer([desk.book], "book(what='a')\nbook(what='b')"), name="programmer"))
    turn = asyncio.create_task(chat.asay("go"))

    async def is_asked() -> bool:
        return bool((report := await read_report(client, f"{chat.session}/t1")) and report.approvals)

    await until(is_asked)
    await decide_approval(client, f"{chat.session}/t1:a1", granted=True, by="grace")
    assert ((await turn).saga.state, desk.booked) == (SagaState.COMMITTED, ["a", "b"])


def test_a_dry_run_of_a_script_has_its_plan_and_no_effect(sagas: Countermand, desk: Desk) -> None:
    with sagas.transaction(dry_run=True) as saga:
        plan_script_tool(desk.book)(script="book(what='a')\nbook(what='b')")
    assert saga.report
    assert ([line.args["what"] for line in saga.report.plan], desk.made) == (["a", "b"], [])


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
