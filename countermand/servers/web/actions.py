"""What people do on the page. Every action calls the same function as the command line does."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Literal, TypeVar

from pydantic import BaseModel, Field, JsonValue, ValidationError
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route
from temporalio.service import RPCError

from countermand.agents.conversation.client import Chat
from countermand.agents.conversation.state import Say
from countermand.agents.swarm import client as swarms
from countermand.saga.audit.chain import Signer
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import ID_PATTERN, Frozen, JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.revoke import revoke
from countermand.servers.web.access import Role, User, user_of
from countermand.servers.web.joining import join
from countermand.servers.web.views import as_json

BodyT = TypeVar("BodyT", bound=BaseModel)

SessionId = Field(pattern=ID_PATTERN)


class Message(Say):
    """A message to a conversation, which it starts if there is none; ``team`` names a pack's team for a new one."""

    session: str = SessionId
    team: str | None = None


class Plan(Frozen):
    """A request to plan without running it."""

    session: str = SessionId
    text: str = Field(min_length=1)
    team: str | None = None


class Stop(Frozen):
    """A saga to stop and roll back."""

    saga: str


class Approval(Frozen):
    """A decision on a call; ``digest`` is that of the call that the person saw."""

    id: str
    digest: str
    granted: bool
    reason: str = Field(default="", max_length=1000)


class Resolution(Frozen):
    """A decision on an effect that could not be undone."""

    saga: str
    step: int
    choice: Choice
    reason: str = Field(default="", max_length=1000)


class Revocation(Frozen):
    """A committed saga to undo."""

    saga: str
    reason: str = Field(default="revoked on the page", max_length=1000)


class SwarmControl(Frozen):
    """An operation on a batch."""

    batch: str = SessionId
    action: Literal["pause", "resume", "retry", "cancel"]


@dataclass(frozen=True)
class Actions:
    """The actions of the page.

    Attributes:
        template: A conversation with the settings of new ones; its ``session`` is replaced.
        approver: Signs the decisions on approvals and residuals.
    """

    template: Chat
    approver: Signer | None

    def routes(self) -> list[Route]:
        """The actions' routes."""
        return [
            _route("say", Role.OPERATOR, Message, self.say),
            _route("plan", Role.OPERATOR, Plan, self.plan),
            _route("stop", Role.OPERATOR, Stop, self.stop),
            _route("approvals", Role.APPROVER, Approval, self.approve),
            _route("residuals", Role.OPERATOR, Resolution, self.resolve),
            _route("revoke", Role.OPERATOR, Revocation, self.revoke),
            _route("swarms", Role.OPERATOR, SwarmControl, self.control_swarm),
        ]

    async def say(self, message: Message, user: User) -> JsonValue:
        """Send a message; its turn appears in the session's topic."""
        say = Say.model_validate({**message.model_dump(exclude={"session", "team"}), "by": user.name})
        return as_json(await (await join(self.template, message.session, message.team)).say(say))

    async def plan(self, request: Plan, user: User) -> JsonValue:
        """The steps that a request would run, with their prices and undos."""
        result = await (await join(self.template, request.session, request.team)).plan(request.text, by=user.name)
        return {"text": result.text, "plan": [as_json(line) for line in result.plan]}

    async def stop(self, stop: Stop, user: User) -> JsonValue:
        """Cancel a saga, which undoes its steps."""
        await self.template.client.get_workflow_handle(stop.saga).cancel(reason=f"stopped by {user.name}")
        return {}

    async def approve(self, approval: Approval, user: User) -> JsonValue:
        """Grant or refuse a call."""
        return as_json(
            await decide_approval(
                self.template.client,
                approval.id,
                granted=approval.granted,
                by=user.name,
                reason=approval.reason,
                digest=approval.digest,
                signer=self.approver,
            )
        )

    async def resolve(self, resolution: Resolution, user: User) -> JsonValue:
        """Decide an effect that could not be undone."""
        decision = Decision(
            step_no=resolution.step, choice=resolution.choice, by=user.name, reason=resolution.reason.strip()
        )
        return as_json(await decide(self.template.client, resolution.saga, decision, self.approver))

    async def revoke(self, revocation: Revocation, user: User) -> JsonValue:
        """Undo a committed saga."""
        return as_json(
            await revoke(
                self.template.client,
                revocation.saga,
                by=user.name,
                actor=f"operator:{user.name}",
                reason=revocation.reason,
            )
        )

    async def control_swarm(self, control: SwarmControl, user: User) -> JsonValue:
        """Pause, resume or cancel a batch."""
        client, batch = self.template.client, control.batch
        match control.action:
            case "pause":
                await swarms.pause(client, batch)
            case "cancel":
                await swarms.cancel(client, batch, f"cancelled by {user.name}")
            case "resume" | "retry":
                queue = swarms.queue_of_swarms(self.template.task_queue)
                await swarms.resume(client, batch, retry=control.action == "retry", task_queue=queue)
        return {}


def _route(name: str, role: Role, body: type[BodyT], action: Callable[[BodyT, User], Awaitable[JsonValue]]) -> Route:
    """An action as ``POST /api/NAME``, for users with a role. Its errors are reported in one line."""

    async def handle(request: Request) -> Response:
        user = user_of(request)
        if user is None or not user.role.includes(role):
            return failure(f"this needs the role {role}", 403 if user else 401)
        # A form of another website can't have this type.
        if request.headers.get("content-type", "").partition(";")[0] != "application/json":
            return failure("the content type must be application/json", 415)
        try:
            return JSONResponse(await action(body.model_validate_json(await request.body()), user))
        except ValidationError as error:
            return failure(as_one_line(error), 422)
        except CountermandError as error:
            return failure(str(error), 409)
        except RPCError as error:
            return failure(f"Temporal: {error.message}", 503)

    return Route(f"/api/{name}", handle, methods=["POST"])


def failure(message: str, status: int) -> Response:
    """An error in one line."""
    answer: JsonObject = {"error": message}
    return JSONResponse(answer, status_code=status)
