"""A user's application in miniature: a provider, a scripted model, and settings for a test's Temporal."""

import os
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self, override

from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import ToolException
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from temporalio.client import Client

from countermand import Countermand, compensable
from countermand.saga.audit.keys import create_development_key
from countermand.settings import Settings
from countermand.testing.servers import new_namespace
from tests.support.declarations import RAISES
from tests.support.temporal.connection import simulated_host

REAL_TEMPORAL = "TEST_REAL_TEMPORAL"
PRODUCTION = "TEST_PRODUCTION"
NO_REDIS = "redis://127.0.0.1:1"
GO: Any = {"messages": [("user", "go")]}
THREAD: Any = {"configurable": {"thread_id": "1"}}


def settings_for(client: Client, folder: Path) -> Settings:
    create_development_key(folder)
    host = client.service_client.config.target_host
    return Settings(
        temporal_host=host,
        test_server=True,
        namespace=client.namespace,
        state_folder=folder,
        accept_plain_payloads=True,
    )


def with_deadline(sagas: Countermand, seconds: float) -> Countermand:
    """Another application on the same servers, whose calls wait this long for a lock, or for a fault to pass."""
    return Countermand(name=uuid.uuid4().hex, settings=sagas.settings.model_copy(update={"recovery_seconds": seconds}))


def simulated_settings(folder: Path) -> Settings:
    """The settings of an application without a cache, in a new namespace of the simulated server.

    With ``pytest --real-temporal`` or ``--production``, the namespace is on a real server instead.
    """
    host, namespace = new_namespace() if os.environ.get(REAL_TEMPORAL) else (simulated_host(), uuid.uuid4().hex)
    create_development_key(folder)
    settings = Settings(
        temporal_host=host,
        test_server=True,
        namespace=namespace,
        state_folder=folder,
        redis_url=NO_REDIS,
        accept_plain_payloads=True,
    )
    if os.environ.get(PRODUCTION):
        from tests.support.servers import production_option  # noqa: PLC0415 - it would slow the tests' child processes

        return settings.model_copy(update=production_option.new_namespace_settings())
    return settings


class Scripted(BaseChatModel):
    """Its n-th answer to a user is the n-th entry: ``"book:a book:b"`` makes two calls; ``"!"`` raises."""

    script: Sequence[str]

    @property
    @override
    def _llm_type(self) -> str:
        return "scripted"

    @override
    def bind_tools(self, *args: object, **kwargs: object) -> Self:
        return self

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        since = max(place for place, message in enumerate(messages) if isinstance(message, HumanMessage))
        entry = [*self.script, ""][sum(isinstance(message, AIMessage) for message in messages[since:])]
        if entry == "!":
            raise LookupError("the model is down")
        words = enumerate(word.split(":") for word in entry.split())
        calls = [
            {"name": name, "args": {"what": what} if what else {}, "id": f"{len(messages)}.{no}"}
            for no, (name, what) in words
        ]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


class Obedient(Scripted):
    """Takes the user's last message as its script."""

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        said = [message.text for message in messages if isinstance(message, HumanMessage)][-1]
        return Scripted(script=said.split())._generate(messages)


class _Listed(Scripted):
    answers: list[Any]

    @override
    def _generate(self, *args: object, **kwargs: object) -> ChatResult:
        answer = self.answers.pop(0)
        if isinstance(answer, Exception):
            raise answer
        message = AIMessage(answer) if isinstance(answer, str) else answer.model_copy(deep=True)
        return ChatResult(generations=[ChatGeneration(message=message)])


def says(*answers: AIMessage | str | Exception) -> BaseChatModel:
    """A model that gives these answers, or raises these errors, one after the other."""
    return _Listed(script=[], answers=[*answers])


def asks(tool: str, **args: object) -> AIMessage:
    """An answer with one call."""
    return AIMessage("", tool_calls=[{"name": tool, "args": args, "id": uuid.uuid4().hex}])


def answering(graph: Any, answer: Any, config: Any = THREAD) -> Any:
    """A ``Command`` whose answer names the thread's open question."""
    (question,) = graph.get_state(config).interrupts
    return Command(resume={question.id: answer.resume})


def say(agent: Any, text: str, key: str | None = None) -> str:
    """Send a message as a chat server does that shows an interrupt's value, and resumes it with the next words."""
    is_interrupted = any(task.interrupts for task in agent.get_state(THREAD).tasks)
    config = {"configurable": {**THREAD["configurable"], "idempotency_key": key}}
    result = agent.invoke(Command(resume=text) if is_interrupted else {"messages": [text]}, config)
    return result["__interrupt__"][0].value if "__interrupt__" in result else result["messages"][-1].text


class Desk:
    """A provider without keys, which has no cars. ``made`` lists every booking that it has ever made."""

    def __init__(self, **options: Any) -> None:
        self.made: list[str] = []
        self.cancelled: list[int] = []

        @compensable(undo=lambda call: self.cancel(call.result), **RAISES | options)
        def book(what: str) -> dict[str, int]:
            return self.reserve(what)

        self.book = book

    def reserve(self, what: str) -> dict[str, int]:
        if what == "car":
            raise ToolException("no cars left")
        if what == "lost":
            raise ToolException("it failed") from TimeoutError()
        self.made.append(what)
        return {"number": len(self.made) - 1}

    def cancel(self, result: dict[str, int]) -> None:
        self.cancelled.append(result["number"])

    @property
    def booked(self) -> list[str]:
        return sorted(what for number, what in enumerate(self.made) if number not in self.cancelled)

    def agent(self, *script: str, tools: Sequence[Any] = (), **options: Any) -> Any:
        return create_agent(Scripted(script=script), [self.book, *tools], **options)


def chain(*nodes: Any, checkpointer: Any = None, **options: Any) -> Any:
    """A graph that runs nodes one after the other."""
    builder, last = StateGraph(MessagesState), START
    for number, node in enumerate(nodes):
        builder.add_node(f"node{number}", node, **options).add_edge(last, last := f"node{number}")
    return builder.compile(checkpointer=checkpointer)
