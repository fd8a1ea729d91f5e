"""A2A 1.0 (a2a-protocol.org): a context is a conversation, and a task is a turn with its saga.

Tasks are read from Temporal, not from this process, so they and their cancellation survive its restart.
"""

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from importlib.metadata import version
from typing import NoReturn
from uuid import uuid4

from a2a.helpers.proto_helpers import get_message_text, new_text_artifact, new_text_message
from a2a.server.context import ServerCallContext
from a2a.server.events.event_queue import Event
from a2a.server.request_handlers.request_handler import RequestHandler
from a2a.server.routes import create_agent_card_routes, create_jsonrpc_routes
from a2a.types.a2a_pb2 import (
    AgentCapabilities,
    AgentCard,
    AgentInterface,
    AgentSkill,
    CancelTaskRequest,
    GetExtendedAgentCardRequest,
    GetTaskRequest,
    HTTPAuthSecurityScheme,
    ListTasksRequest,
    ListTasksResponse,
    Message,
    SecurityRequirement,
    SecurityScheme,
    SendMessageRequest,
    StringList,
    SubscribeToTaskRequest,
    Task,
    TaskArtifactUpdateEvent,
    TaskState,
    TaskStatus,
    TaskStatusUpdateEvent,
)
from a2a.utils.errors import (
    InvalidParamsError,
    PushNotificationNotSupportedError,
    TaskNotFoundError,
    UnsupportedOperationError,
)
from starlette.requests import Request
from starlette.responses import Response
from temporalio.service import RPCError
from typing_extensions import override

from countermand.agents.conversation.state import TurnTicket
from countermand.saga.model.reports import SagaState
from countermand.saga.recovery.sagas import SagaNotFound
from countermand.servers.access.failures import EXPECTED, describe
from countermand.servers.access.users import NotFound
from countermand.servers.web import conversations
from countermand.servers.web.endpoints import Unread
from countermand.servers.web.protocols.turns import follow, own_turn, session_of, waiting
from countermand.servers.web.sagas import cancel_saga, follow_saga, read_view
from countermand.servers.web.site import Call, Site
from countermand.servers.web.views import SagaView

_STATES = {
    SagaState.OPEN: TaskState.TASK_STATE_INPUT_REQUIRED,
    SagaState.COMMITTED: TaskState.TASK_STATE_COMPLETED,
    SagaState.COMPENSATING: TaskState.TASK_STATE_FAILED,
    SagaState.COMPENSATED: TaskState.TASK_STATE_FAILED,
    SagaState.PARTLY_COMPENSATED: TaskState.TASK_STATE_FAILED,
    SagaState.NEEDS_ATTENTION: TaskState.TASK_STATE_FAILED,
}


async def serve(call: Call, _given: Unread) -> Response:
    """Answer a JSON-RPC request."""
    (route,) = create_jsonrpc_routes(Tasks(call), "/a2a")
    return await route.endpoint(call.request)


async def card(site: Site, request: Request) -> Response:
    """The server's card. It is public, so it does not name the team's tools."""
    (route,) = create_agent_card_routes(_card(site.url_for(request)))
    return await route.endpoint(request)


def _card(url: str) -> AgentCard:
    return AgentCard(
        name="Countermand",
        description="Agents whose tool calls are steps of one transaction: committed, or undone in reverse order.",
        version=version("countermand"),
        supported_interfaces=[AgentInterface(url=f"{url}/a2a", protocol_binding="JSONRPC", protocol_version="1.0")],
        capabilities=AgentCapabilities(streaming=True),
        default_input_modes=["text/plain"],
        default_output_modes=["text/plain"],
        security_schemes={"bearer": SecurityScheme(http_auth_security_scheme=HTTPAuthSecurityScheme(scheme="bearer"))},
        security_requirements=[SecurityRequirement(schemes={"bearer": StringList()})],
        skills=[AgentSkill(id="chat", name="Chat", description="Runs each message as a transaction.", tags=["saga"])],
    )


@dataclass(frozen=True)
class Tasks(RequestHandler):
    """Tasks of other agents, each a turn.

    Attributes:
        call: The request; only its user's own tasks are found.
    """

    call: Call

    @override
    async def on_message_send(self, params: SendMessageRequest, context: ServerCallContext) -> Task | Message:
        ticket = await self._say(params.message)
        if params.configuration.return_immediately:
            return self._task(ticket, None)
        return await self._until_settled(ticket)

    @override
    async def on_message_send_stream(
        self, params: SendMessageRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        async for event in self._events(await self._say(params.message)):
            yield event

    @override
    async def on_subscribe_to_task(
        self, params: SubscribeToTaskRequest, context: ServerCallContext
    ) -> AsyncGenerator[Event]:
        ticket = await self._ticket(params.id)
        await self._read(ticket)
        async for event in self._events(ticket):
            yield event

    @override
    async def on_get_task(self, params: GetTaskRequest, context: ServerCallContext) -> Task | None:
        return await self._read(await self._ticket(params.id))

    @override
    async def on_cancel_task(self, params: CancelTaskRequest, context: ServerCallContext) -> Task | None:
        ticket = await self._ticket(params.id)
        await self._read(ticket)
        client = self.call.site.client
        await cancel_saga(client, ticket.saga_id, "cancelled by the agent that requested it")
        if transaction := (await read_view(client, ticket.saga_id)).transaction:
            # The turn may have ended long before its saga does.
            await self._until_settled(ticket)
            async for _ in follow_saga(client, transaction):
                pass
            return await self._read(ticket)
        return await self._until_settled(ticket)

    @override
    async def on_list_tasks(self, params: ListTasksRequest, context: ServerCallContext) -> ListTasksResponse:
        raise UnsupportedOperationError("tasks are not listed: keep their ids")

    @override
    async def on_get_extended_agent_card(
        self, params: GetExtendedAgentCardRequest, context: ServerCallContext
    ) -> AgentCard:
        raise UnsupportedOperationError

    async def _refuse_push(self, params: object, context: ServerCallContext) -> NoReturn:  # noqa: ARG002 - the SDK's names
        raise PushNotificationNotSupportedError

    on_create_task_push_notification_config = _refuse_push
    on_get_task_push_notification_config = _refuse_push
    on_list_task_push_notification_configs = _refuse_push
    on_delete_task_push_notification_config = _refuse_push

    async def _say(self, message: Message) -> TurnTicket:
        try:
            # A message that is sent again has the same id, and is the same turn.
            return await conversations.say(
                self.call,
                message.context_id or f"a2a-{uuid4().hex[:16]}",
                get_message_text(message),
                turn_id=message.message_id,
            )
        except NotFound as error:
            raise TaskNotFoundError(str(error)) from error
        except EXPECTED as error:
            raise InvalidParamsError(describe(error)[1]) from error

    async def _events(self, ticket: TurnTicket) -> AsyncGenerator[Event]:
        yield self._task(ticket, None)
        text = ""
        async for update in follow(self.call, ticket):
            if isinstance(update, str):
                artifact = new_text_artifact(name="answer", text=update, artifact_id=f"{ticket.saga_id}:answer")
                yield TaskArtifactUpdateEvent(
                    task_id=ticket.saga_id, context_id=self._context(ticket), artifact=artifact, append=bool(text)
                )
                text += update
                continue
            yield TaskStatusUpdateEvent(
                task_id=ticket.saga_id, context_id=self._context(ticket), status=_status(update)
            )
            if _needs_person(update):
                return

    async def _until_settled(self, ticket: TurnTicket) -> Task:
        """The task when it has ended, or when it waits for a person."""
        async for update in follow(self.call, ticket):
            if isinstance(update, SagaView) and (not update.running or _needs_person(update)):
                return self._task(ticket, update)
        raise TaskNotFoundError

    async def _read(self, ticket: TurnTicket) -> Task:
        try:
            return self._task(ticket, await read_view(self.call.site.client, ticket.saga_id))
        except (SagaNotFound, RPCError) as error:
            raise TaskNotFoundError from error

    async def _ticket(self, task_id: str) -> TurnTicket:
        try:
            return await own_turn(self.call, task_id)
        except NotFound as error:
            raise TaskNotFoundError from error

    def _context(self, ticket: TurnTicket) -> str:
        return conversations.name_of(session_of(ticket), self.call.user)

    def _task(self, ticket: TurnTicket, saga: SagaView | None) -> Task:
        status = _status(saga) if saga else TaskStatus(state=TaskState.TASK_STATE_SUBMITTED)
        task = Task(id=ticket.saga_id, context_id=self._context(ticket), status=status)
        if saga is not None and saga.text:
            task.artifacts.append(new_text_artifact(name="answer", text=saga.text, artifact_id=f"{saga.id}:answer"))
        return task


def _needs_person(saga: SagaView) -> bool:
    return _status(saga).state == TaskState.TASK_STATE_AUTH_REQUIRED


def _status(saga: SagaView) -> TaskStatus:
    if requests := waiting(saga):
        words = f"Waits for a person's approval of {', '.join(request.tool for request in requests)}"
        return TaskStatus(state=TaskState.TASK_STATE_AUTH_REQUIRED, message=new_text_message(words))
    if actions := [str(step.pending) for step in saga.steps if step.pending and step.pending.url]:
        return TaskStatus(state=TaskState.TASK_STATE_AUTH_REQUIRED, message=new_text_message("\n".join(actions)))
    if saga.running or saga.state is None:
        return TaskStatus(state=TaskState.TASK_STATE_WORKING)
    state = _STATES.get(saga.state, TaskState.TASK_STATE_WORKING)
    if saga.cancelled and saga.state is SagaState.COMPENSATED:
        state = TaskState.TASK_STATE_CANCELED
    return TaskStatus(state=state, message=new_text_message(saga.cause.message) if saga.cause else None)
