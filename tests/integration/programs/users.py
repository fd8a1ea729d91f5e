"""The user of a program, who sends a request, answers its questions, and resumes it after a crash."""

import asyncio
import json
import re
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from datetime import timedelta
from itertools import takewhile
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.cache.memory import InMemoryCache
from langgraph.checkpoint.base import CheckpointTuple
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START
from langgraph.types import Command, Interrupt
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError

from countermand import AnswerConflict, Countermand, IncompatibleRelease, SagaReport
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.session_state import AcceptedTurn, SendMessageRequest
from countermand.agents.chat.workflows.chat_session import ANSWER_MESSAGE
from countermand.agents.chat.workflows.graph_turn import RUN_GRAPH
from countermand.agents.langgraph.approvals import asks_for_consent, is_approval, is_text_approval
from countermand.runtime.client import options_of
from countermand.saga.model.errors import CountermandError
from countermand.saga.policy.approvals import decide_approval
from tests.integration.programs.agent_graphs import REVIEW, TOOLS, denials
from tests.integration.programs.case import Case, Kind, Listener, Option, Trouble
from tests.integration.programs.chat_graphs import LISTEN, ChatBuilder, on_interrupt
from tests.integration.programs.graphs import OPPOSITE, Builder, receipts_in
from tests.integration.programs.processes import (
    HANGS_AFTER,
    LOOK_EVERY,
    Hang,
    LoggingSaver,
    OwnProcess,
    UserSaver,
    Worker,
    shown_by_listener,
)
from tests.integration.programs.world import CONFIRM, DECLARED, UNDECLARED, World

_MOST_RESUMES = 8
"""How often a request may be resumed, besides its questions. A fault may make it ask all of those again."""

_NAME_THE_QUESTION = ("you must specify the interrupt id", "name the one that this is")
"""How LangGraph and Countermand reject an answer without an id."""


@dataclass(frozen=True)
class Request:
    """What a user sends.

    Attributes:
        message: Its text; None to run again what the thread has.
        checkpoint: The older checkpoint from which it starts.
        key: Its idempotency key.
        resumes: Whether the message answers the listener of a chat, if that waits.
    """

    message: str | None
    checkpoint: str | None = None
    key: str | None = None
    resumes: bool = False


@dataclass(frozen=True)
class Ending:
    """What a user learns of a request.

    Attributes:
        report: That of its saga, if the result or the error has one.
        receipts: Those in its result; None if the result does not show all.
        last_message: The message with which its thread ends, if it has one.
        messages: Those of its result; in a chat, followed by those that the listener shows.
        questions: In a chat, those that the user has answered, and ``LISTEN`` if the listener waits.
        response: The structured response of its result.
    """

    error: BaseException | None = None
    report: SagaReport | None = None
    receipts: Sequence[str] | None = None
    last_message: BaseMessage | None = None
    messages: Sequence[BaseMessage] = ()
    questions: Sequence[object] = ()
    response: object = None


def _answer_to(question: Any) -> object:
    if isinstance(question, str) and question.startswith(CONFIRM):
        return f"{'no' if Option.DECLINED in question else 'yes'} to {question.removeprefix(CONFIRM)}"
    if isinstance(question, str):
        return "Yes." if question.startswith("May I go ahead?") else question
    return {"decisions": [*map(_decide, question["action_requests"])]}


def _decide(call: Any) -> object:
    edits = call.get("description", "")
    original = {"name": call["name"], "args": call["args"]}
    edited = deepcopy(original)
    if Option.EDITS_ITEM in edits:
        edited["args"]["item"] = call["args"]["item"].upper()
    if Option.EDITS_TOOL in edits:
        edited["name"] = "book"
    return {"type": "approve"} if edited == original else {"type": "edit", "edited_action": edited}


def _opposite_of(question: Any) -> object:
    if isinstance(question, str):
        return OPPOSITE
    return {"decisions": [{"type": "reject"}] * len(question["action_requests"])}


class InProcessUser:
    """Invokes a program in their own process. Without ``sagas``, the graph is plain LangGraph."""

    def __init__(self, case: Case, world: World, sagas: Countermand | None) -> None:
        self.has_changed_program = False
        self._case = case
        self._world = world
        self._sagas = sagas
        self._thread: dict[str, Any] = {
            "configurable": {"thread_id": uuid.uuid4().hex, "__user": "ada"},
            "recursion_limit": 200,
            "max_concurrency": 64,
        }
        self._at_pause = case.user.at_pause
        self._renamed: int | None = None
        self._last_request = Request(None)
        self._before_request: str | None = None
        self._last_questions: Sequence[Interrupt] = ()
        self._has_answered = False
        self._answered: list[object] = []
        self._keyed_answers: list[tuple[object, dict[str, Any]]] = []
        self._earlier_receipts: set[str] = set()
        self._resumed_at: object = None
        self._has_failed = False
        self._processes: list[OwnProcess] = []
        self._start_process(self._new_saver(()))

    def _attend_inbox(self) -> None:
        """Grant what a graph with its own thread asks after a fork. Such a graph can't pause the run."""
        sagas = self._sagas
        if sagas is None or not self._case.program.has(Option.OWN_THREAD):
            return

        async def grant() -> None:
            for approval in (await sagas.areport([*sagas.activities.used][-1])).approvals:
                self._world.trace.append(f"grant {approval.tool}({approval.args})")
                await decide_approval(await sagas.client(), approval.id, granted=True, by="ada", reason="again")

        with suppress(CountermandError, IndexError):
            asyncio.run(grant())

    @property
    def _process(self) -> OwnProcess:
        return self._processes[-1]

    @property
    def can_continue(self) -> bool:
        """Whether the thread has a checkpoint of the last request, from which its run could go on."""
        last = self._last_request
        since = takewhile(lambda saved: saved.checkpoint["id"] != self._before_request, self._saved())
        return any(last.message is None or saved.metadata.get("source") not in {"fork", "update"} for saved in since)

    @property
    def has_ended_turn(self) -> bool:
        """Whether a chat's listener waits in a task of its own, so that nothing of the last turn is left to resume."""
        if self._case.chat is None or self._case.chat.listener is Listener.ENTRYPOINT:
            return False
        return self._is_listening(self._process.graph.get_state(self._thread).interrupts)

    def checkpoints(self) -> list[str]:
        """The ids of the thread's checkpoints, the oldest first."""
        return [saved.checkpoint["id"] for saved in self._saved()][::-1]

    def send(self, request: Request) -> Ending:
        """Send a request, and see it to its end."""
        named = {"checkpoint_id": request.checkpoint, "idempotency_key": request.key}
        config = self._thread | {
            "configurable": self._thread["configurable"] | {name: value for name, value in named.items() if value}
        }
        given = None if request.message is None else self._begin_turn(request)
        if request.message is not None or request.checkpoint is not None:
            self._last_request = request
            self._before_request = next((saved.checkpoint["id"] for saved in self._saved()), None)
        for _ in range(_MOST_RESUMES + (2 + len(self._case.faults)) * self._case.program.most_pauses):
            self._world.trace.append(
                f"invoke({given!r}{', from an older checkpoint' * ('checkpoint_id' in config['configurable'])})"
            )
            result, error = self._invoke_with_copies(given, config)
            if isinstance(error, IncompatibleRelease):
                self._take_release_back()
                result, error = self._process.invoke(given, config, self._attend_inbox)
            config = self._thread
            if (writes := self._process.surviving_writes) is not None:
                dead = self._process
                self._start_process(self._new_saver([*writes, *dead.marks]))
                if not self.can_continue:
                    # The thread has nothing of the request.
                    return self._ending(*dead.bury(self._thread), has_thread=False)
                given = None
            elif error is None and self._is_listening((result or {}).get("__interrupt__", ())):
                self._answered.append(LISTEN)
                return self._ending(result, error, has_thread=True)
            elif error is None and (questions := self._questions(result)) is not None:
                given = self._resumption(questions)
            elif any(words in str(error) for words in _NAME_THE_QUESTION):
                # LangGraph may still count a question that has its answer.
                given = Command(resume={question.id: _answer_to(question.value) for question in self._last_questions})
            else:
                return self._ending(result, error, has_thread=self._process.saver is not None)
        return Ending(Hang("the run asks forever"))

    def _begin_turn(self, request: Request) -> object:
        """Return the input that delivers a message."""
        chat = self._case.chat
        new_input = {"messages": [request.message]}
        if chat is None:
            return new_input
        self._answered = []
        self._earlier_receipts = {*self._world.issued}
        graph = self._process.graph
        if not request.resumes:
            return new_input
        state = graph.get_state(self._thread)
        waiting = state.interrupts
        # A turn that has failed within the paused task can't be resumed, although the thread may list an interrupt.
        is_in_same_task = chat.listener is Listener.ENTRYPOINT or state.config == self._resumed_at
        if not self._is_listening(waiting) or (self._has_failed and is_in_same_task):
            return new_input
        self._resumed_at = state.config
        if chat.listener is Listener.BREAKPOINT:
            self._world.trace.append(f"update_state({new_input})")
            graph.update_state(self._thread, new_input, as_node=LISTEN)
            return None
        return Command(
            resume=request.message if self._case.user.answers == "bare" else {waiting[0].id: request.message}
        )

    def _is_listening(self, questions: Sequence[Interrupt]) -> bool:
        """Whether a chat that has these interrupts waits for its next message."""
        if self._case.chat and self._case.chat.listener is Listener.BREAKPOINT:
            return self._process.graph.get_state(self._thread).next == (LISTEN,)
        return shown_by_listener(questions) is not None

    def last_report(self) -> SagaReport | None:
        """The report of the thread's last run."""
        thread: Any = self._thread
        return self._sagas.report(self._process.graph, thread) if self._sagas else None

    def _invoke_with_copies(self, given: object, config: dict[str, Any]) -> tuple[Any, BaseException | None]:
        """Run the graph, and then deliver keyed answers again. Plain LangGraph has no keys, and gets no copies."""
        repeats = self._case.user.repeats_answers
        if repeats == "never" or self._sagas is None:
            return self._invoke_with_second_reviewer(given, config)

        earlier = [*self._keyed_answers]
        if isinstance(given, Command):
            config = config | {"configurable": config["configurable"] | {"idempotency_key": uuid.uuid4().hex}}
            self._keyed_answers.append((given, config))
        result, error = self._invoke_with_second_reviewer(given, config)
        if error is not None:
            self._keyed_answers = earlier
            return result, error
        oldest_and_newest = earlier[:2] + earlier[2:][-2:]
        for copy in oldest_and_newest if repeats == "later" else self._keyed_answers[len(earlier) :]:
            self._deliver_copy(*copy)
        return result, None

    def _deliver_copy(self, answer: object, config: dict[str, Any]) -> None:
        """The copy of an answer must have no effect, and leave the thread's questions open."""

        def observe() -> object:
            state = self._process.graph.get_state(self._thread)
            return self._world.receipts, state.next, sorted(question.id for question in state.interrupts)

        self._world.trace.append(f"    again, with its key: invoke({answer!r})")
        before = observe()
        _, error = self._process.invoke(answer, config)
        if error is not None or observe() != before:
            problem = f"raised {error!r}" if error else "counted again"
            self._world.wrong_reviews.append(f"the copy of {answer!r} has {problem}")

    def _invoke_with_second_reviewer(self, given: Any, config: dict[str, Any]) -> tuple[Any, BaseException | None]:
        """Run the graph. If the input is an answer, a second reviewer may send theirs once the run is under way."""
        process = self._process
        user = self._case.user
        if user.second_reviewer == "nothing" or self._sagas is None or not isinstance(given, Command):
            return process.invoke(given, config, self._attend_inbox)

        disagrees = user.second_reviewer == "the opposite"
        answered = self._last_questions[: 1 if user.answers == "one" else None]
        answer_to = _opposite_of if disagrees else _answer_to
        second: Any = Command(resume={question.id: answer_to(question.value) for question in answered})
        sent: list[Future[Any]] = []

        def review() -> object:
            if user.is_async:
                return asyncio.run(process.graph.ainvoke(second, config, durability=user.durability))
            return process.graph.invoke(second, config, durability=user.durability)

        def start_review() -> None:
            self._world.trace.append(f"    a second reviewer: invoke({second!r})")
            sent.append(pool.submit(review))
            # The same answer waits for the first run, so that run must not wait for it.
            wait(sent, timeout=HANGS_AFTER / 10 if disagrees else 0)

        with ThreadPoolExecutor(1) as pool:
            process.at_next_site = [start_review]
            result, error = process.invoke(given, config, self._attend_inbox)
            process.at_next_site = []
        for review_ending in sent:
            problem = review_ending.exception()
            is_right = isinstance(problem, AnswerConflict) if disagrees else type(problem) is type(error)
            if not is_right:
                self._world.wrong_reviews.append(f"{user.second_reviewer} answer has ended with {problem!r}")
        return result, error

    def close(self) -> None:
        """End the runs of the processes that have crashed."""
        for process in self._processes:
            process.bury(self._thread)

    def _new_saver(self, writes: Sequence[tuple[Any, ...]]) -> InMemorySaver | None:
        if self._case.user.durability is None:
            return None
        may_crash = any(fault.trouble is Trouble.CRASH for fault in self._case.faults)
        return LoggingSaver(writes) if may_crash else UserSaver()

    def _start_process(self, saver: InMemorySaver | None) -> None:
        process = OwnProcess(self._case, self._world, saver)
        self._builder = ChatBuilder(
            self._case, self._world, process, DECLARED if self._sagas else UNDECLARED, self._renamed
        )
        process.graph = self._builder.build(checkpointer=saver, cache=InMemoryCache())
        if self._sagas:
            process.graph = _wrapped(self._sagas, process.graph, self._case)
        self._processes.append(process)

    def _saved(self) -> Iterable[CheckpointTuple]:
        """The checkpoints of the outermost graph, the newest first."""
        outermost: Any = {"configurable": self._thread["configurable"] | {"checkpoint_ns": ""}}
        return self._process.saver.list(outermost) if self._process.saver else ()

    def _questions(self, result: Any) -> Sequence[Interrupt] | None:
        """The questions of a paused run, which has none at a breakpoint; None if the run has ended."""
        if questions := (result or {}).get("__interrupt__"):
            self._check_shown(questions)
            return sorted(questions, key=lambda question: str(question.value)[:60])
        if self._process.saver is None:
            return None
        state = self._process.graph.get_state(self._thread)
        # Old releases show a paused error handler only as the error of its node.
        has_error = any(task.error for task in state.tasks)
        # A run that has failed may return its notice. Its thread still has the task, for a resume.
        if has_error and (report := self.last_report()) and report.state != "open":
            return None
        return () if state.next or has_error else None

    def _check_shown(self, questions: Sequence[Interrupt]) -> None:
        """A plain yes names no call. So the result and the thread's state must show one and the same approval."""
        if self._case.user.approvals != "text" or self._process.saver is None:
            return
        listed = self._process.graph.get_state(self._thread).interrupts
        in_words = {question.id for question in (*questions, *listed) if is_text_approval(question)}
        assert len(in_words) <= 1, f"the thread lists {listed}, and the run asks {questions}"

    def _resumption(self, questions: Sequence[Interrupt]) -> object:
        """The input with which the user resumes a paused run."""
        self._last_questions = questions
        if not questions and Option.TOOL_NODE in self._case.program.options:
            self._deny_calls()
        at_pause = self._at_pause
        self._at_pause = "nothing"
        if at_pause == "rejected input":
            _, error = self._process.invoke(Command(), self._thread)
            self._world.trace.append(f"invoke(Command())\n  raises {error!r}")
        elif at_pause == "release":
            self._release()
        elif at_pause == "update":
            self._update_state()
        if at_pause == "no answer" and [*map(is_approval, questions)] == [True] and self._case.user.approvals == "text":
            self._has_answered = True
            # Any words would reach the model, in place of the result that its script expects.
            return Command(resume={questions[0].id: " "})
        if not questions or at_pause in {"no answer", "update"}:
            return None
        answered = questions[:1] if self._case.user.answers == "one" else questions
        # An answer without an id approves only a run's first question.
        needs_id = self._has_answered and any(map(asks_for_consent, questions))
        self._has_answered = True
        self._answered += [question.value for question in answered]
        if self._case.user.answers == "bare" and len(questions) == 1 and not needs_id:
            return Command(resume=_answer_to(questions[0].value))
        return Command(resume={question.id: _answer_to(question.value) for question in answered})

    def _deny_calls(self) -> None:
        """At the breakpoint before an agent's tool node, answer the calls that must not be made."""
        graph = self._process.graph
        state = graph.get_state(self._thread)
        if state.next == (TOOLS,) and (answers := denials(state.values["messages"])):
            self._world.trace.append(f"update_state({[answer.text for answer in answers]})")
            graph.update_state(self._thread, {"messages": answers}, as_node=REVIEW)

    def _release(self) -> None:
        if nodes := [part for part, _ in self._case.program.walk() if part.kind is Kind.NODE]:
            self._renamed = nodes[self._case.user.choice % len(nodes)].id
            self.has_changed_program = True
            self._world.trace.append(f"a release renames node {self._renamed}")
            self._start_process(self._process.saver)

    def _take_release_back(self) -> None:
        self._renamed = None
        self._world.trace.append("the run is held, and the release is taken back")
        self._start_process(self._process.saver)

    def _update_state(self) -> None:
        """Update the state as the node before the paused one, so that the paused one comes next again."""
        graph = self._process.graph
        names = [START, *map(self._builder.name_of, self._case.program.body)]
        paused = graph.get_state(self._thread).tasks[0].name
        self._world.trace.append("update_state")
        graph.update_state(self._thread, {"note": "updated"}, as_node=names[names.index(paused) - 1])

    def _ending(self, result: Any, error: BaseException | None, *, has_thread: bool) -> Ending:
        self._world.trace.append(f"  raises {error!r:.300}" if error else "  returns")
        self._has_failed = error is not None
        if error is None and self._case.chat:
            return self._end_of_turn(result or {})
        if error is None:
            return Ending() if result is None else self._end_of_run(result)
        messages = None
        if has_thread and self._case.program.kind is not Kind.ENTRYPOINT and not isinstance(error, Hang):
            messages = self._process.graph.get_state(self._thread).values.get("messages")
        if messages and [call["name"] for call in getattr(messages[-1], "tool_calls", ())] == [LISTEN]:
            # Nothing may come between that call and its answer.
            messages = messages[:-1]
        return Ending(error, self._report_in(error), last_message=messages[-1] if messages else None)

    def _report_of(self, result: dict[str, Any]) -> SagaReport | None:
        has_report = self._case.user.reads == "result"
        return self._sagas.report(result) if self._sagas and has_report else self.last_report()

    def _end_of_run(self, result: dict[str, Any]) -> Ending:
        report = self._report_of(result)
        messages = result["messages"]
        # Otherwise a run that returns has not been rolled back.
        last = messages[-1] if self._case.user.on_rollback == "return" else None
        return Ending(None, report, receipts_in(result), last, messages, response=result.get("structured_response"))

    def _end_of_turn(self, result: dict[str, Any]) -> Ending:
        report = self._report_of(result)
        shown = shown_by_listener(result.get("__interrupt__", ())) or {}
        receipts = {*receipts_in(result), *receipts_in(shown)} - self._earlier_receipts
        messages = [*result.get("messages", ()), *shown.get("messages", ())]
        return Ending(None, report, [*receipts], messages=messages, questions=self._answered)

    def _report_in(self, error: BaseException) -> SagaReport | None:
        """The report of an error. The program's own error has only a note, which names a saga that was kept."""
        kept = re.search(r"Saga (\S+): .* stay in effect", "".join(getattr(error, "__notes__", ())))
        if kept and self._sagas and not hasattr(error, "report"):
            return self._sagas.report(kept[1])
        return getattr(error, "report", None)


def _wrapped(sagas: Countermand, graph: Any, case: Case) -> Any:
    keep_open = timedelta(hours=1) if case.user.keeps_open else None
    user = case.user
    return sagas.wrap(
        graph,
        reads=["delegate*", "listed_transfer", LISTEN],
        on_interrupt=on_interrupt(case),
        keep_open=keep_open,
        on_fork=user.on_fork,
        rollback=user.rollback,
        on_rollback=user.on_rollback,
        approvals=user.approvals,
    )


class ChatUser:
    """Chats with a served graph, and answers its questions in the inbox."""

    can_continue = False
    has_ended_turn = False

    def __init__(self, case: Case, world: World, sagas: Countermand) -> None:
        self.has_changed_program = False
        self._case = case
        self._world = world
        self._sagas = sagas
        self._worker = Worker(case, world)
        graph = Builder(case, world, self._worker, DECLARED).build(cache=InMemoryCache())
        self._served = sagas.serve(_wrapped(sagas, graph, case), name="program")
        self._session = f"chat-{uuid.uuid4().hex}"
        self._wants_cancel = threading.Event()
        world.cancel = self._wants_cancel.set

    def send(self, request: Request) -> Ending:
        """Send a message, and see its turn to its end."""
        self._world.trace.append(f"say({request.message!r})")
        return asyncio.run(self._send(request))

    def close(self) -> None:
        """End the runs that were lost."""
        self._worker.buried.set()

    async def _send(self, request: Request) -> Ending:
        chat = ChatClient(
            client=await self._sagas.client(),
            task_queue=self._sagas.task_queue,
            session=self._session,
            graph=self._served,
            options=options_of(self._sagas.settings),
        )
        ticket = await chat.say(SendMessageRequest(text=request.message or ""), request.key)
        result = asyncio.create_task(chat.result(ticket))
        deadline = time.monotonic() + HANGS_AFTER
        while not (await asyncio.wait([result], timeout=10 * LOOK_EVERY))[0]:
            if time.monotonic() > deadline:
                result.cancel()
                return Ending(Hang("the turn does not end"))
            await self._attend(chat, ticket)
        turn = result.result()
        self._world.trace.append(f"  ends {turn.ending}: {turn.text:.300}")
        if self._case.program.kind is Kind.ENTRYPOINT or turn.open_until:
            return Ending(None, turn.saga)
        return Ending(None, turn.saga, receipts_in({**turn.thread.values, "messages": turn.messages}))

    async def _attend(self, chat: ChatClient, ticket: AcceptedTurn) -> None:
        if self._wants_cancel.is_set():
            self._wants_cancel.clear()
            await chat.cancel(ticket, "the user has left")
        report = await chat.report(ticket)
        if self._worker.wants_loss.is_set():
            self._worker.wants_loss.clear()
            for workflow_id in [chat.session, report.id] if report else [chat.session]:
                await _lose_run(chat, workflow_id)
        if report is None:
            return
        for approval in report.approvals[: 1 if self._case.user.answers == "one" else None]:
            self._world.trace.append(f"grant {approval.tool}({approval.args})")
            answer = json.dumps(approval.args.get("question", True))
            # The turn may have ended meanwhile.
            with suppress(CountermandError):
                await decide_approval(chat.client, approval.id, granted=True, by="ada", reason=answer)


async def _lose_run(chat: ChatClient, workflow_id: str) -> None:
    owner = await chat.client.get_workflow_handle(workflow_id).describe()
    for pending in owner.raw_description.pending_activities:
        if pending.activity_type.name in {ANSWER_MESSAGE, RUN_GRAPH}:
            run = chat.client.get_async_activity_handle(
                workflow_id=workflow_id, run_id=owner.run_id, activity_id=pending.activity_id
            )
            with suppress(RPCError):  # It has just ended.
                await run.fail(ApplicationError("its worker was lost"))
