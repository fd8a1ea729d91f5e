# pyright: basic
"""A chat server that sells tickets. A run pauses before each charge, until the customer approves or rejects it."""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated, Any, Literal

from fastapi import Depends, FastAPI, Header, HTTPException, Path, Request
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from langchain.agents import create_agent
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.runtime import Runtime
from langgraph.types import Command
from pydantic import BaseModel
from tickets import charge_card, hold_seat

from countermand import AnswerConflict, Countermand, IdempotencyError, NothingToResume, Policy, Principal, SagaState
from countermand.testing import load_model

USERS_BY_TOKEN = {"demo-token": "ada"}
"""Stands in for your sign-in."""

sagas = Countermand(hold_seat, charge_card, name="chat-server")


@dataclass
class Customer:
    """The signed-in user, and the context of a run."""

    name: str


class Message(BaseModel):
    """What the customer writes."""

    text: str


class Decision(BaseModel):
    """The customer's answer to an approval."""

    type: Literal["approve", "reject"]


class Approval(BaseModel):
    """A call that waits for the customer."""

    id: str
    tool: str
    args: dict[str, Any]


class Reply(BaseModel):
    """The agent's last words, the calls that wait, and the state of the run's saga if it has one."""

    text: str
    approvals: list[Approval]
    saga: SagaState | None


def principal_of(runtime: Runtime[Customer]) -> Principal:
    return Principal(user=runtime.context.name)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    # Entering ``sagas`` starts its worker, which also rolls back the runs of a server that has crashed.
    async with sagas, AsyncSqliteSaver.from_conn_string("threads.db") as checkpointer:
        graph = create_agent(
            load_model(os.environ.get("MODEL", "script:demo.yaml")),
            [hold_seat, charge_card],
            system_prompt="You sell tickets. Hold the seat that the customer wants, and then charge their card.",
            context_schema=Customer,
            checkpointer=checkpointer,
        )
        app.state.agent = sagas.wrap(
            graph,
            principal=principal_of,
            policy=Policy(all_or_none=(("hold_seat", "charge_card"),)),
            on_rollback="return",
        )
        yield


app = FastAPI(lifespan=lifespan)


def signed_in(token: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> Customer:
    if token.credentials not in USERS_BY_TOKEN:
        raise HTTPException(401)
    return Customer(USERS_BY_TOKEN[token.credentials])


class Chat:
    """The thread that a request names, among those of the signed-in customer."""

    def __init__(self, request: Request, thread: str, customer: Annotated[Customer, Depends(signed_in)]) -> None:
        self._agent = request.app.state.agent
        self._customer = customer
        self._thread_id = f"{customer.name}:{thread}"

    async def run(self, given: object, idempotency_key: str | None = None) -> Reply:
        """Start or resume a run, and wait until it ends or pauses."""
        config: RunnableConfig = {"configurable": {"thread_id": self._thread_id, "idempotency_key": idempotency_key}}
        state = await self._agent.ainvoke(given, config, context=self._customer)
        approvals = [
            Approval(id=interrupt.id, tool=call["name"], args=call["args"])
            for interrupt in state.get("__interrupt__", ())
            for call in interrupt.value["action_requests"]
        ]
        report = await sagas.areport(state)
        return Reply(text=state["messages"][-1].text, approvals=approvals, saga=report.state if report else None)


@app.post("/threads/{thread}/messages")
async def send_message(
    message: Message, chat: Annotated[Chat, Depends()], idempotency_key: Annotated[str | None, Header()] = None
) -> Reply:
    try:
        return await chat.run({"messages": [{"role": "user", "content": message.text}]}, idempotency_key)
    except IdempotencyError as error:
        raise HTTPException(409, "this Idempotency-Key was used for another message") from error


@app.post("/threads/{thread}/approvals/{approval_id}")
async def decide(
    approval_id: Annotated[str, Path(pattern="^[0-9a-f]{32}$")], decision: Decision, chat: Annotated[Chat, Depends()]
) -> Reply:
    # The answer names its approval. Without the id, an answer that is sent twice could approve the next call too.
    try:
        return await chat.run(Command(resume={approval_id: {"decisions": [{"type": decision.type}]}}))
    except AnswerConflict as error:
        raise HTTPException(409, "this approval was already decided otherwise") from error
    except NothingToResume as error:
        raise HTTPException(404) from error
