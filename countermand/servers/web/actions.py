"""What people do on the page. Every action calls the same function as the command line does."""

from dataclasses import replace
from typing import Annotated, Literal

from pydantic import Field, JsonValue, StrictBool, StringConstraints
from typing_extensions import override

from countermand.agents.chat.client import Editing, NotEditable
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import MAX_TEXT, Say
from countermand.agents.chat.turn import INTERRUPT
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.state import endings_to_retry
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.model.extensions import Simulator
from countermand.saga.model.types import ANONYMOUS, Frozen
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.sagas import read_report
from countermand.servers.access.users import GRANTS, MESSAGE_COST, Denied, NotFound, Permission
from countermand.servers.web import sessions, uploads
from countermand.servers.web.endpoints import Name, OfBatch, OfSaga, Owned, WorkflowId, key_of
from countermand.servers.web.live import Table
from countermand.servers.web.sagas import cancel_saga
from countermand.servers.web.site import Call
from countermand.servers.web.views import as_json
from countermand.tools.builtin.toolset import revoke_transaction

Reason = Annotated[str, StringConstraints(strip_whitespace=True, max_length=1000)]


class UserText(Frozen):
    """What a user asks for."""

    text: Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=MAX_TEXT)]


class Message(UserText):
    """A message to one of the user's conversations, which it starts if there is none."""

    session: Name


class OfTurn(Frozen):
    """An input that names one of the user's own messages, by its conversation and turn number."""

    session: Name
    turn: int = Field(strict=True, ge=1, lt=2**31)


class Replacement(OfTurn, UserText):
    """A message in place of an earlier one.

    ``newest`` is the last turn in the preview that the user has confirmed, so that no later turn is undone unseen.
    """

    newest: int = Field(strict=True, ge=1, lt=2**31)


class Approval(Owned):
    """A decision on a call; ``digest`` is that of the call that the person saw."""

    id: WorkflowId
    digest: str = Field(min_length=1, max_length=100)
    granted: StrictBool
    reason: Reason = ""

    @property
    def saga(self) -> str:
        """The saga that waits for this decision. An approval's id begins with its saga's."""
        return self.id.rpartition(":")[0]

    @override
    async def check(self, call: Call, permission: Permission) -> None:
        await OfSaga(saga=self.saga).check(call, permission)


class Resolution(OfSaga):
    """A decision on an effect that could not be undone."""

    step: int = Field(strict=True, ge=1, lt=2**31)
    choice: Choice
    reason: Reason = ""


class SwarmControl(OfBatch):
    """An operation on a batch."""

    action: Literal["pause", "resume", "retry", "retry_revoked", "cancel"]


async def say(call: Call, message: Message) -> JsonValue:
    """Send a message; its turn appears in the session's topic."""
    chat = await sessions.chat_of(call, message.session)
    return as_json(await chat.say(Say(text=message.text, by=call.user.name), key_of(call)))


async def preview_edit(call: Call, given: OfTurn) -> JsonValue:
    """Return the effects that editing a message would undo, in order, and those that it can't. Nothing is changed."""
    editing = await _editing(call, given)
    if editing.problem:
        raise NotEditable(editing.problem)
    return {"newest": editing.edit.newest, "effects": [as_json(effect) for effect in editing.effects]}


async def edit(call: Call, given: Replacement) -> JsonValue:
    """Undo a conversation back to before a message, and send another text, or the same one again."""
    key = key_of(call)
    editing = await _editing(call, given, given.newest)
    actor = f"{call.user.role}:{call.user.name}"
    message = Say(text=given.text, by=call.user.name)
    return as_json(await editing.send(message, actor=actor, idempotency_key=key))


async def _editing(call: Call, given: OfTurn, newest: int | None = None) -> Editing:
    """Read what an edit of a message would undo. Raises ``Denied`` if that needs a revocation that is not allowed."""
    chat = await sessions.chat_of(call, given.session)
    editing = await Editing.read(chat, given.turn, newest)
    if editing.revokes:
        check_may_revoke(call, chat.graph)
    return editing


def may_revoke(call: Call, graph: ServedGraph) -> bool:
    """Whether the user may revoke a committed saga on the page.

    An operator may. A customer may only if the agent would revoke it on request anyway. Otherwise the page would be a
    way around the policy.
    """
    if Permission.OPERATE in GRANTS[call.user.role]:
        return True
    policy = graph.policy
    tool = revoke_transaction.name
    agent_has_tool = tool in graph.tools
    is_allowed = policy.tools is None or tool in policy.tools
    # A rule, such as a limit or an approval, applies only to the agent's call, so the page would bypass it.
    has_rule = tool in policy.ruled_tools
    return agent_has_tool and is_allowed and not has_rule


def check_may_revoke(call: Call, graph: ServedGraph) -> None:
    """Raise ``Denied`` unless the user may revoke."""
    if not may_revoke(call, graph):
        raise Denied("this would undo an order that was placed, which only an operator can do here")


async def plan(call: Call, given: UserText) -> JsonValue:
    """Preview a request: return the steps that it would run, with their prices and undos."""
    call.site.access.quotas.spend(call.user, MESSAGE_COST)
    chat = replace(call.site.template, tenant=call.user.tenant)
    result = await chat.plan(given.text, by=call.user.name)
    return {"text": result.text, "plan": [as_json(line) for line in result.plan]}


async def stop(call: Call, given: OfSaga) -> JsonValue:
    """Cancel a saga, which undoes its steps."""
    await cancel_saga(call.site.client, given.saga, f"stopped by {call.user.name}")
    return {}


async def approve(call: Call, approval: Approval) -> JsonValue:
    """Grant or refuse a call."""
    closed = await decide_approval(
        call.site.client,
        approval.id,
        granted=approval.granted,
        by=call.user.name,
        reason=approval.reason,
        digest=approval.digest,
        signer=call.site.approver,
    )
    return as_json(closed)


async def answer(call: Call, approval: Approval) -> JsonValue:
    """Let a conversation's user decide an interrupt or a breakpoint of its graph, but no approval of the policy."""
    if not call.site.users_answer:
        raise Denied("only an approver can answer here: start the page with --users-answer to change that")
    report = await read_report(call.site.client, approval.saga)
    waiting = report.approvals if report else ()
    if not any(request.id == approval.id and request.rule == INTERRUPT for request in waiting):
        raise Denied("this is no open question of the agent; only an approver can decide other requests")
    return await approve(call, approval)


async def resolve(call: Call, resolution: Resolution) -> JsonValue:
    """Apply an operator's decision about an effect that could not be undone."""
    decision = Decision(step_no=resolution.step, choice=resolution.choice, by=call.user.name, reason=resolution.reason)
    return as_json(await decide(call.site.client, resolution.saga, decision, call.site.approver))


async def control_swarm(call: Call, control: SwarmControl) -> JsonValue:
    """Pause, resume or cancel a batch."""
    client = call.site.client
    batch = control.batch
    match control.action:
        case "pause":
            await swarms.pause(client, batch)
        case "cancel":
            await swarms.cancel(client, batch, f"cancelled by {call.user.name}")
        case "resume" | "retry" | "retry_revoked":
            # A batch keeps the policy that it began with, which may be more lenient than the server's is now.
            await uploads.check_policy(call, batch)
            retry = endings_to_retry(failed=control.action == "retry", revoked=control.action == "retry_revoked")
            await swarms.resume(client, batch, retry=retry)
    return {}


# The switches for the faults of simulated providers.


class FaultChoice(Frozen):
    """A fault to switch on or off."""

    fault: Name
    on: StrictBool


def simulator_of(call: Call) -> Simulator:
    """Return the simulator. All tenants share it, so anyone but a default-tenant operator gets ``Denied``."""
    # ``ANONYMOUS`` belongs to the default tenant, and stands for the simulator's owner.
    call.user.check(Permission.OPERATE, ANONYMOUS, "simulator")
    if call.site.simulator is None:
        raise NotFound("simulator")
    return call.site.simulator


async def switch_fault(call: Call, given: FaultChoice) -> JsonValue:
    """Switch a fault; returns the simulator's state."""
    simulator = simulator_of(call)
    await simulator.switch(given.fault, on=given.on)
    return as_json(await simulator.read())


async def read_simulator(simulator: Simulator, table: Table) -> None:
    """Publish the simulator's state: its faults, and the simulated providers' data."""
    table.put("state", as_json(await simulator.read()))
