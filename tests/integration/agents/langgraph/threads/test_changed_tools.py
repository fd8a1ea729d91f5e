"""A release renames or adds a tool while a run waits. The run keeps its rules, and commits only with all its calls."""

import asyncio
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, cast

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, wrap_tool_call
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.tools import BaseTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import Command, interrupt

from countermand import (
    Call,
    Countermand,
    IncompatibleRelease,
    Limit,
    Limits,
    Policy,
    SagaRolledBack,
    SagaState,
    compensable,
    irreversible,
)
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.saga.history.load import read_report
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.stuck import why_stuck
from countermand.testing import until
from countermand.tools import ToolDeclarationError, name_index
from tests.support.own_graphs import GO, THREAD, Desk, answering, asks, chain, says

APPROVE: Any = Command(resume={"decisions": [{"type": "approve"}]})


@dataclass
class Shop:
    """An application in two releases. The second has renamed its payment tool from ``old`` to ``new``."""

    sagas: Countermand
    old: str = field(default_factory=lambda: f"pay_{uuid.uuid4().hex[:8]}")
    new: str = field(default_factory=lambda: f"charge_{uuid.uuid4().hex[:8]}")
    paid: list[str] = field(default_factory=list[str])
    desk: Desk = field(default_factory=Desk)
    saver: InMemorySaver = field(default_factory=InMemorySaver)

    def payment_tool(self, name: str, formerly: tuple[str, ...] = ()) -> BaseTool:
        def pay(what: str) -> str:
            """Pay for something."""
            self.paid.append(what)
            return what

        def refund(call: Call[str]) -> None:
            self.paid.remove(call.result)

        pay.__name__ = name
        tool: Any = compensable(undo=refund, formerly=formerly, refusals=())(pay)
        return tool

    def first_release(self, policy: Policy, *answers: AIMessage, on_interrupt: Any = None, **options: Any) -> Any:
        tools = [self.desk.book, self.payment_tool(self.old)]
        agent = create_agent(says(*answers), tools, checkpointer=self.saver, **options)
        return self.sagas.wrap(agent, policy=policy, on_interrupt=on_interrupt)

    def second_release(self, policy: Policy, *answers: AIMessage, is_renamed: bool = True, **options: Any) -> Any:
        # A new process would not know the old tool.
        del name_index._names[self.old]
        tool = self.payment_tool(self.new, formerly=(self.old,) if is_renamed else ())
        agent = create_agent(says(*answers, "Done."), [self.desk.book, tool], checkpointer=self.saver, **options)
        return self.sagas.wrap(agent, policy=policy)


@pytest.fixture
def shop(sagas: Countermand) -> Shop:
    return Shop(sagas)


def asking_for(*tools: str) -> Policy:
    return Policy(approvals=dict.fromkeys(tools, "always"))


def wait_for_payment(shop: Shop) -> None:
    answers = (asks("book", what="flight"), asks(shop.old, what="fare"))
    assert "__interrupt__" in shop.first_release(asking_for(shop.old), *answers).invoke(GO, THREAD)


@pytest.mark.real_temporal
def test_an_approved_call_is_made_under_its_tools_new_name(shop: Shop) -> None:
    wait_for_payment(shop)

    result = shop.second_release(asking_for(shop.new)).invoke(APPROVE, THREAD)

    assert (result.report.state, shop.desk.booked, shop.paid) == ("committed", ["flight"], ["fare"])


def test_an_approver_may_edit_a_call_under_its_tools_former_name(shop: Shop) -> None:
    wait_for_payment(shop)
    edit = {"type": "edit", "edited_action": {"name": shop.old, "args": {"what": "half"}}}

    shop.second_release(asking_for(shop.new)).invoke(Command(resume={"decisions": [edit]}), THREAD)

    assert (shop.desk.booked, shop.paid) == (["flight"], ["half"])


def test_a_rejected_call_is_not_made_under_its_tools_new_name(shop: Shop) -> None:
    wait_for_payment(shop)

    with pytest.raises(SagaRolledBack):
        shop.second_release(asking_for(shop.new)).invoke(Command(resume={"decisions": [{"type": "reject"}]}), THREAD)

    assert (shop.desk.booked, shop.paid) == ([], [])


@pytest.mark.parametrize(("decision", "paid"), [("approve", ["fare"]), ("reject", [])])
def test_the_review_of_a_middleware_outlasts_a_new_name(shop: Shop, decision: str, paid: list[str]) -> None:
    def reviewing(name: str) -> list[Any]:
        return [HumanInTheLoopMiddleware({name: True})]

    shop.first_release(Policy(), asks(shop.old, what="fare"), middleware=reviewing(shop.old)).invoke(GO, THREAD)
    second = shop.second_release(Policy(), middleware=reviewing(shop.new))

    second.invoke(Command(resume={"decisions": [{"type": decision}]}), THREAD)

    assert shop.paid == paid


@pytest.mark.parametrize("shape", ["tool node", "entrypoint"])
def test_a_graph_of_the_users_makes_an_approved_call_under_the_new_name(shop: Shop, shape: str) -> None:
    def release(tool: BaseTool) -> Any:
        def think(_state: object) -> Any:
            return {"messages": [asks(shop.old, what="fare")]}

        def work(state: object) -> None:
            (call,) = task(think)(state).result()["messages"][-1].tool_calls
            {tool.name: tool}[call["name"]].invoke(call)

        graphs: Any = {
            "tool node": chain(think, ToolNode([tool]), checkpointer=shop.saver),
            "entrypoint": entrypoint(checkpointer=shop.saver)(work),
        }
        return shop.sagas.wrap(graphs[shape], policy=asking_for(tool.name))

    release(shop.payment_tool(shop.old)).invoke(GO, THREAD)
    del name_index._names[shop.old]
    release(shop.payment_tool(shop.new, formerly=(shop.old,))).invoke(APPROVE, THREAD)

    assert shop.paid == ["fare"]


def test_a_call_that_has_not_reached_its_removed_tool_holds_the_run(shop: Shop) -> None:
    answers = (asks("book", what="flight"), asks(shop.old, what="fare"), AIMessage("Done."))
    first = shop.first_release(Policy(), *answers, interrupt_before=["tools"])
    first.invoke(GO, THREAD)
    first.invoke(None, THREAD)

    with pytest.raises(IncompatibleRelease, match=shop.old):
        shop.second_release(Policy(), is_renamed=False).invoke(None, THREAD)
    assert (shop.desk.booked, shop.paid) == (["flight"], [])

    first.invoke(None, THREAD)
    assert (shop.desk.booked, shop.paid) == (["flight"], ["fare"])


def test_a_call_that_the_saga_has_not_heard_of_counts_as_refused_if_its_tool_is_removed(shop: Shop) -> None:
    first = shop.first_release(Policy(), asks("book", what="flight"), interrupt_after=["tools"])
    first.invoke(GO, THREAD)
    # As if the process had died between its model's answer and its next request to the saga.
    first.update_state(THREAD, {"messages": [asks(shop.old, what="fare")]}, as_node="model")

    with pytest.raises(SagaRolledBack, match="not a valid tool"):
        shop.second_release(Policy(), is_renamed=False).invoke(None, THREAD)

    assert (shop.desk.booked, shop.paid) == ([], [])


def test_a_name_that_the_model_has_made_up_before_a_pause_is_still_refused_after_it(shop: Shop) -> None:
    calls = [*asks("made_up").tool_calls, *asks(shop.old, what="fare").tool_calls]
    agent = shop.first_release(asking_for(shop.old), AIMessage("", tool_calls=calls), AIMessage("Done."))

    agent.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack, match="made_up is not a valid tool"):
        agent.invoke(APPROVE, THREAD)

    assert shop.paid == []


def test_a_node_that_runs_again_is_held_until_its_tool_has_its_arguments_back(shop: Shop) -> None:
    def pay(item: str) -> str:
        """Pay for something."""
        shop.paid.append(item)
        return item

    def refund(call: Call[str]) -> None:
        shop.paid.remove(call.result)

    def release(tool: Any) -> Any:
        def pay_and_ask(_state: object) -> None:
            tool.invoke(dict.fromkeys(tool.args, "fare"))
            interrupt("Anything else?")

        del name_index._names[shop.old]
        name_index.record(tool.declaration)
        graph = (
            StateGraph(MessagesState)
            .add_node("pay_and_ask", RunnableLambda(pay_and_ask))
            .add_edge(START, "pay_and_ask")
        )
        return shop.sagas.wrap(graph.compile(shop.saver), on_interrupt="hold")

    pay.__name__ = shop.old
    with_item = compensable(undo=refund, refusals=())(pay)
    with_what: Any = shop.payment_tool(shop.old)
    shop.sagas.add(with_what)
    release(with_what).invoke(GO, THREAD)

    with pytest.raises(IncompatibleRelease, match="item, what"):
        release(with_item).invoke(Command(resume="No."), THREAD)
    release(with_what).invoke(Command(resume="No."), THREAD)

    assert shop.paid == ["fare"]


def test_a_replay_finds_the_calls_that_were_made_under_the_former_name(shop: Shop) -> None:
    def release(tool: BaseTool) -> Any:
        def pay(_state: object) -> None:
            tool.invoke({"what": "fare"})

        graph = StateGraph(MessagesState).add_node("pay", RunnableLambda(pay)).add_edge(START, "pay")
        return shop.sagas.wrap(graph.compile(shop.saver))

    first = release(shop.payment_tool(shop.old))
    first.invoke(GO, THREAD)
    before_payment = next(state.config for state in first.get_state_history(THREAD) if state.next == ("pay",))
    del name_index._names[shop.old]

    release(shop.payment_tool(shop.new, formerly=(shop.old,))).invoke(None, before_payment)

    assert shop.paid == ["fare"]


def test_a_repeated_block_finds_the_calls_that_were_made_under_the_former_name(shop: Shop) -> None:
    with shop.sagas.transaction(idempotency_key=shop.old):
        shop.payment_tool(shop.old).invoke({"what": "fare"})
    del name_index._names[shop.old]

    with shop.sagas.transaction(idempotency_key=shop.old):
        assert shop.payment_tool(shop.new, formerly=(shop.old,)).invoke({"what": "fare"}) == "fare"

    assert shop.paid == ["fare"]


def test_a_call_that_was_not_undone_is_not_made_again_under_the_new_name(shop: Shop) -> None:
    def pay(what: str) -> str:
        """Pay for something."""
        shop.paid.append(what)
        raise TimeoutError

    def release(name: str, formerly: tuple[str, ...] = ()) -> Any:
        pay.__name__ = name
        tool = irreversible(approval="never", formerly=formerly, refusals=())(pay)
        agent = create_agent(says(asks(name, what="fare"), "Done."), [tool], checkpointer=shop.saver)
        return shop.sagas.wrap(agent)

    with pytest.raises(SagaRolledBack):
        release(shop.old).invoke(GO, THREAD)
    del name_index._names[shop.old]

    with suppress(SagaRolledBack):
        release(shop.new, formerly=(shop.old,)).invoke(GO, THREAD)

    assert shop.paid == ["fare"]


def priced_payment(shop: Shop, price: object) -> BaseTool:
    """The payment tool of a release in which ``cents`` has this default."""

    def pay(what: str, cents: Any = price) -> str:
        """Pay for something."""
        shop.paid.append(f"{what} {cents}")
        return what

    def refund(call: Call[str]) -> None:
        shop.paid.append(f"refund {call.result}")

    pay.__name__ = shop.old
    name_index._names.pop(shop.old, None)
    tool: Any = compensable(undo=refund, refusals=())(pay)
    return tool


def test_an_approval_does_not_cover_a_default_that_has_changed(shop: Shop) -> None:
    def release(price: int) -> Any:
        # The node's own tool is not one by which a release could be held.
        tool = priced_payment(shop, price)
        pay = RunnableLambda[object, None](lambda _state: tool.invoke({"what": "fare"}) and None)
        graph = StateGraph(MessagesState).add_node("pay", pay).add_edge(START, "pay")
        return shop.sagas.wrap(graph.compile(shop.saver), policy=asking_for(shop.old))

    release(100).invoke(GO, THREAD)
    (question,) = release(90_000).invoke(APPROVE, THREAD)["__interrupt__"]

    assert question.value["action_requests"][0]["args"]["cents"] == 90_000
    assert shop.paid == []


def test_a_changed_default_holds_an_agent_that_has_asked_for_an_approval(shop: Shop) -> None:
    def release(price: int) -> Any:
        model = says(asks(shop.old, what="fare"), "Done.")
        agent = create_agent(model, [priced_payment(shop, price)], checkpointer=shop.saver)
        return shop.sagas.wrap(agent, policy=asking_for(shop.old))

    release(100).invoke(GO, THREAD)

    with pytest.raises(IncompatibleRelease, match="cents"):
        release(90_000).invoke(APPROVE, THREAD)
    assert shop.paid == []


@pytest.mark.parametrize(("price", "shown", "paid"), [(100, [], ["tip 100"]), (90_000, [90_000], ["tip 90000"])])
def test_an_edit_covers_an_omitted_argument_only_as_it_was_shown(
    shop: Shop, price: int, shown: list[int], paid: list[str]
) -> None:
    def release(price: int) -> Any:
        tool = priced_payment(shop, price)
        pay = RunnableLambda[object, None](lambda _state: tool.invoke({"what": "fare"}) and None)
        graph = StateGraph(MessagesState).add_node("pay", pay).add_edge(START, "pay")
        return shop.sagas.wrap(graph.compile(shop.saver), policy=asking_for(shop.old))

    edit = {"type": "edit", "edited_action": {"name": shop.old, "args": {"what": "tip"}}}
    release(100).invoke(GO, THREAD)
    second = release(price)

    questions = second.invoke(answering(second, Command(resume={"decisions": [edit]})), THREAD).get("__interrupt__", [])
    assert [question.value["action_requests"][0]["args"]["cents"] for question in questions] == shown

    if questions:
        assert shop.paid == []
        second.invoke(answering(second, APPROVE), THREAD)
    assert shop.paid == paid


def test_another_tool_with_the_old_parameters_does_not_let_a_changed_one_pass(shop: Shop) -> None:
    def release(tool: BaseTool) -> Any:
        @wrap_tool_call
        def ask_afterwards(request: Any, handler: Any) -> Any:
            answer = handler(request)
            interrupt("Was that all?")
            return answer

        model = says(asks(shop.old, what="fare", cents=100), "Done.")
        return shop.sagas.wrap(
            create_agent(model, [tool], middleware=[ask_afterwards], checkpointer=shop.saver), on_interrupt="hold"
        )

    unchanged: Any = priced_payment(shop, 100)
    release(unchanged).invoke(GO, THREAD)
    changed = priced_payment(shop, 200)
    # Another agent of the process still has the tool as it was.
    name_index.record(unchanged.declaration)

    with pytest.raises(IncompatibleRelease, match="cents"):
        release(changed).invoke(Command(resume="Yes."), THREAD)
    assert shop.paid == ["fare 100"]


def without_undo(tool: Any) -> Any:
    """Only such a tool may share its name with the application's, since no other process has to find it."""
    return irreversible(approval="never", refusals=())(tool.func)


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_namesake_does_not_let_the_changed_tool_of_a_node_pass(shop: Shop, has_moved: bool) -> None:
    def release(tool: BaseTool) -> Any:
        def pay_and_ask(_state: object) -> None:
            tool.invoke({"what": "fare"})
            interrupt("Anything else?")

        return shop.sagas.wrap(chain(pay_and_ask, checkpointer=shop.saver), on_interrupt="hold")

    def pay_for_others(what: str, cents: Any = 100) -> str:
        """Pay for something else."""
        return f"{what} {cents}"

    pay_for_others.__name__ = shop.old
    namesake: Any = irreversible(refusals=())(pay_for_others)
    shop.sagas.add(namesake)
    release(without_undo(priced_payment(shop, 100))).invoke(GO, THREAD)
    changed = without_undo(shop.payment_tool(shop.old) if has_moved else priced_payment(shop, 200))
    name_index._names.pop(shop.old)
    for tool in (namesake, changed):
        name_index.record(cast("Any", tool).declaration)

    with pytest.raises(IncompatibleRelease, match="cents"):
        release(changed).invoke(Command(resume="No."), THREAD)
    assert shop.paid == ["fare 100"]


def test_a_tool_node_with_fallbacks_holds_a_run_whose_tool_is_removed(shop: Shop) -> None:
    def release(name: str) -> Any:
        tools = ToolNode([shop.payment_tool(name)]).with_fallbacks([RunnableLambda[Any, Any](lambda _state: {})])
        ask_for_payment = RunnableLambda[Any, Any](lambda _state: {"messages": [asks(name, what="fare")]})
        confirm = RunnableLambda[Any, Any](lambda _state: interrupt("Anything else?") and None)
        return shop.sagas.wrap(chain(ask_for_payment, tools, confirm, checkpointer=shop.saver), on_interrupt="hold")

    release(shop.old).invoke(GO, THREAD)
    del name_index._names[shop.old]

    with pytest.raises(IncompatibleRelease, match=shop.old):
        release(shop.new).invoke(Command(resume="No."), THREAD)
    assert shop.paid == ["fare"]


def test_a_call_of_a_tool_that_shares_its_name_with_the_applications_holds_no_run(shop: Shop) -> None:
    of_application: Any = priced_payment(shop, 100)
    shop.sagas.add(of_application)
    of_node = without_undo(shop.payment_tool(shop.old))

    def pay_and_ask(_state: object) -> None:
        of_node.invoke({"what": "fare"})
        interrupt("Anything else?")

    graph = shop.sagas.wrap(chain(pay_and_ask, checkpointer=shop.saver), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    graph.invoke(Command(resume="No."), THREAD)

    assert shop.paid == ["fare"]


def test_a_call_that_the_applications_namesake_would_undo_is_not_made(shop: Shop) -> None:
    shop.sagas.add(priced_payment(shop, 100))

    with pytest.raises((ToolDeclarationError, SagaRolledBack), match="another tool named"), shop.sagas.transaction():
        shop.payment_tool(shop.old).invoke({"what": "fare"})

    assert shop.paid == []


@pytest.mark.parametrize("change", ["default", "name"])
def test_a_regenerated_answer_asks_before_it_may_repeat_a_call_of_a_changed_tool(shop: Shop, change: str) -> None:
    def release(tool: BaseTool, **args: Any) -> Any:
        model = says(asks(tool.name, **args), "Done.")
        return shop.sagas.wrap(create_agent(model, [tool], checkpointer=shop.saver))

    first = release(priced_payment(shop, 100), what="fare", cents=100)
    first.invoke(GO, THREAD)
    *_, before_answer = (state.config for state in first.get_state_history(THREAD) if state.next == ("model",))
    if change == "default":
        second = release(priced_payment(shop, 200), what="fare", cents=100)
    else:
        del name_index._names[shop.old]
        second = release(shop.payment_tool(shop.new), what="fare")

    assert "__interrupt__" in second.invoke(None, before_answer)
    assert shop.paid == ["fare 100"]


def test_a_message_for_an_open_saga_is_held_by_a_release_that_lacks_its_tool(shop: Shop) -> None:
    def release(name: str) -> Any:
        agent = create_agent(says(asks(name, what="fare"), "Done."), [shop.payment_tool(name)], checkpointer=shop.saver)
        return shop.sagas.wrap(agent, keep_open=timedelta(minutes=1))

    release(shop.old).invoke(GO, THREAD)
    del name_index._names[shop.old]

    with pytest.raises(IncompatibleRelease, match=shop.old):
        release(shop.new).invoke(GO, THREAD)
    assert shop.paid == ["fare"]


def test_a_call_that_was_made_under_the_former_name_is_taken_under_the_new_one(shop: Shop) -> None:
    @wrap_tool_call
    def ask_afterwards(request: Any, handler: Any) -> Any:
        # Like a crash, this makes the task run again although its call has had its effect.
        answer = handler(request)
        interrupt("Was that all?")
        return answer

    first = shop.first_release(Policy(), asks(shop.old, what="fare"), on_interrupt="hold", middleware=[ask_afterwards])
    first.invoke(GO, THREAD)

    result = shop.second_release(Policy()).invoke(Command(resume="Yes."), THREAD)

    assert (result.report.state, shop.paid) == ("committed", ["fare"])


@pytest.mark.parametrize("is_renamed", [True, False])
def test_a_tool_that_the_saga_has_not_known_needs_its_approval(shop: Shop, is_renamed: bool) -> None:
    shop.first_release(asking_for("book", shop.old), asks("book", what="flight")).invoke(GO, THREAD)
    # A renamed tool keeps the saga's rule. Any other gets that of its release.
    policy = asking_for("book") if is_renamed else asking_for("book", shop.new)
    agent = shop.second_release(policy, asks(shop.new, what="fare"), is_renamed=is_renamed)

    assert "__interrupt__" in agent.invoke(APPROVE, THREAD)
    assert (shop.desk.booked, shop.paid) == (["flight"], [])


def test_the_calls_under_both_names_count_against_one_limit(shop: Shop) -> None:
    def once(tool: str) -> Policy:
        return Policy(approvals={"book": "always"}, limits=Limits(tools={tool: Limit(count=1)}))

    shop.first_release(once(shop.old), asks(shop.old, what="fare"), asks("book", what="flight")).invoke(GO, THREAD)

    with pytest.raises(SagaRolledBack, match="may be called 1 times"):
        shop.second_release(once(shop.new), asks(shop.new, what="tip")).invoke(APPROVE, THREAD)

    assert (shop.desk.booked, shop.paid) == ([], [])


def test_a_call_under_the_former_name_belongs_to_its_group(shop: Shop) -> None:
    def together(tool: str) -> Policy:
        return Policy(approvals={"book": "always"}, all_or_none=((tool, "book"),))

    shop.first_release(together(shop.old), asks(shop.old, what="fare"), asks("book", what="flight")).invoke(GO, THREAD)
    shop.second_release(together(shop.new)).invoke(APPROVE, THREAD)

    assert (shop.desk.booked, shop.paid) == (["flight"], ["fare"])


async def approvals_of(sagas: Countermand, saga_id: str, tool: str) -> list[str]:
    report = await read_report(await sagas.client(), saga_id)
    return [approval.id for approval in report.approvals if approval.tool == tool] if report else []


async def approve(sagas: Countermand, saga_id: str, tool: str) -> None:
    await until(partial(approvals_of, sagas, saga_id, tool))
    (approval_id,) = await approvals_of(sagas, saga_id, tool)
    await decide_approval(await sagas.client(), approval_id, granted=True, by="grace")


@pytest.mark.parametrize("is_renamed", [True, False])
async def test_a_turn_that_an_earlier_release_has_described_asks_for_the_new_tool(shop: Shop, is_renamed: bool) -> None:
    # During a release, an old replica of the page may send a message to a new worker.
    first = shop.first_release(asking_for(shop.old) if is_renamed else Policy())
    described = shop.sagas.describe(first, name=shop.new)
    second = shop.second_release(asking_for(shop.new), asks(shop.new, what="fare"), is_renamed=is_renamed)
    shop.sagas.serve(second, name=shop.new)
    chat = shop.sagas.chat(described)

    turn, _ = await asyncio.gather(chat.asay("go"), approve(shop.sagas, f"{chat.session}/t1", shop.new))

    assert (turn.ending, shop.paid) == ("committed", ["fare"])


async def test_a_waiting_turn_commits_on_a_worker_of_the_next_release(shop: Shop) -> None:
    settings = shop.sagas.settings
    saga_id = f"{shop.new}/t1"
    async with Countermand(name=shop.new, settings=settings) as shop.sagas:
        first = shop.first_release(asking_for(shop.old), asks(shop.old, what="fare"))
        served = shop.sagas.serve(first, name="shop")
        client = await shop.sagas.client()
        chat = ChatClient(client=client, task_queue=shop.sagas.task_queue, session=shop.new, model="", graph=served)
        await chat.say(SendMessageRequest(text="go"))
        await until(partial(approvals_of, shop.sagas, saga_id, shop.old))

    async with Countermand(name=shop.new, settings=settings) as shop.sagas:
        shop.sagas.serve(shop.second_release(asking_for(shop.new)), name="shop")
        await approve(shop.sagas, saga_id, shop.old)

        async def has_committed() -> bool:
            report = await read_report(await shop.sagas.client(), saga_id)
            return report is not None and report.state is SagaState.COMMITTED

        await until(has_committed)

    assert shop.paid == ["fare"]


async def test_a_served_message_for_an_open_saga_is_held_by_a_release_that_lacks_its_tool(shop: Shop) -> None:
    def serve(name: str) -> ServedGraph:
        agent = create_agent(says(asks(name, what="fare"), "Done."), [shop.payment_tool(name)])
        return shop.sagas.serve(shop.sagas.wrap(agent, keep_open=timedelta(minutes=1)), name=shop.new)

    chat = shop.sagas.chat(serve(shop.old))
    await chat.asay("go")
    del name_index._names[shop.old]
    serve(shop.new)
    saying = asyncio.create_task(chat.asay("again"))

    async def is_held() -> bool:
        stuck = await why_stuck(await shop.sagas.client(), f"{chat.session}/t1", timedelta(minutes=1))
        return saying.done() or (stuck is not None and shop.old in stuck.line)

    await until(is_held)
    assert (saying.done(), shop.paid) == (False, ["fare"])
    saying.cancel()
    await asyncio.wait([saying])
