"""The handlers for the page's actions: messages, edits, approvals, residuals, batches and simulated faults."""

from typing import Annotated, Literal, override

from pydantic import Field, JsonValue, StrictBool, StringConstraints

from countermand.agents.batch import client as batches
from countermand.agents.batch.plans import only_as_shown
from countermand.agents.chat.client import (
    MessageNotEditable,
    PendingMessageEdit,
    cancel_turn,
    ownership_of_conversation,
)
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import MAX_TEXT, SendMessageRequest, parse_turn_id
from countermand.agents.chat.workflows.graph_turn import INTERRUPT
from countermand.saga.history.load import read_report
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.access import Ownership
from countermand.saga.model.reports import KEEP_THE_REST
from countermand.saga.model.types import ANONYMOUS, FrozenModel
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.recovery.guidance import outcome_of
from countermand.saga.recovery.send import decide
from countermand.servers.access.users import GRANTS, NotFound, Permission, RequestDenied
from countermand.servers.web import sessions, uploads
from countermand.servers.web.batches import RETRIES
from countermand.servers.web.endpoints import BatchRefInput, Name, OwnedResourceInput, SagaRefInput, WorkflowId, key_of
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.site import RequestContext
from countermand.servers.web.views import as_json
from countermand.tools.builtin.toolset import revoke_transaction
from countermand.tools.demo import Simulator

Reason = Annotated[str, StringConstraints(strip_whitespace=True, max_length=1000)]


class UserTextInput(FrozenModel):
    """What a user asks for."""

    text: Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=MAX_TEXT)]


class SendMessageInput(UserTextInput):
    """A message to one of the user's conversations, which it starts if there is none."""

    session: Name


class TurnRefInput(FrozenModel):
    """An input that names one of the user's own messages, by its conversation and turn number."""

    session: Name
    turn: int = Field(strict=True, ge=1, lt=2**31)


class EditMessageInput(TurnRefInput, UserTextInput):
    """A message in place of an earlier one.

    ``newest`` and ``digest`` are those of the preview that the user has confirmed, so that nothing is undone unseen.
    """

    newest: int = Field(strict=True, ge=1, lt=2**31)
    digest: str = Field(default="", max_length=100)


class ApprovalInput(OwnedResourceInput):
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
    async def check(self, call: RequestContext, permission: Permission) -> None:
        await SagaRefInput(saga=self.saga).check(call, permission)


class ResolveResidualInput(SagaRefInput):
    """A decision on an effect that could not be undone."""

    step: int = Field(strict=True, ge=1, lt=2**31)
    choice: ResidualAction
    reason: Reason = ""
    despite_probe: StrictBool = False


class BatchControlInput(BatchRefInput):
    """An operation on a batch. ``plan`` is the digest of the plan that the page has shown for it."""

    action: Literal["pause", "resume", "retry", "retry_cancelled", "retry_revoked", "cancel"]
    plan: Name | None = None


async def say(call: RequestContext, message: SendMessageInput) -> JsonValue:
    """Send a message; its turn appears in the session's topic."""
    chat = await sessions.chat_of(call, message.session)
    return as_json(await chat.say(SendMessageRequest(text=message.text, by=call.user.name), key_of(call)))


async def preview_edit(call: RequestContext, given: TurnRefInput) -> JsonValue:
    """Return the effects that editing a message would undo, in order, and those that it can't. Nothing is changed."""
    pending_edit = await _read_pending_edit(call, given)
    if pending_edit.problem:
        raise MessageNotEditable(pending_edit.problem)
    sagas: list[JsonValue] = [
        {"effects": [*map(as_json, saga.effects)], "refunds": [*saga.refunds], "why_left_whole": saga.why_left_whole}
        for saga in pending_edit.sagas
    ]
    return {"newest": pending_edit.edit.newest, "digest": pending_edit.digest, "sagas": sagas}


async def edit(call: RequestContext, given: EditMessageInput) -> JsonValue:
    """Undo a conversation back to before a message, and send another text, or the same one again."""
    key = key_of(call)
    pending_edit = await _read_pending_edit(call, given, given.newest)
    if not pending_edit.problem and pending_edit.digest != given.digest:
        raise MessageNotEditable("An order has changed meanwhile, so nothing was undone or sent: check this again.")
    actor = f"{call.user.role}:{call.user.account}"
    message = SendMessageRequest(text=given.text, by=call.user.name)
    return as_json(await pending_edit.send(message, actor=actor, idempotency_key=key))


async def _read_pending_edit(
    call: RequestContext, given: TurnRefInput, newest: int | None = None
) -> PendingMessageEdit:
    """Read what editing a message would undo. Raises ``RequestDenied`` if the user may not revoke that."""
    chat = await sessions.chat_of(call, given.session)
    pending_edit = await PendingMessageEdit.read(chat, given.turn, newest)
    if pending_edit.revokes:
        check_may_revoke(call, chat.graph)
    return pending_edit


def may_revoke(call: RequestContext, graph: ServedGraph) -> bool:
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


def check_may_revoke(call: RequestContext, graph: ServedGraph) -> None:
    """Raise ``RequestDenied`` unless the user may revoke."""
    if not may_revoke(call, graph):
        raise RequestDenied("this would undo an order that was placed, which only an operator can do here")


async def stop(call: RequestContext, given: SagaRefInput) -> JsonValue:
    """Cancel a saga, which undoes its steps; or a turn, which may not have started its saga yet."""
    client = call.site.client
    reason = f"stopped by {call.user.account}"
    turn = parse_turn_id(given.saga)
    scope = call.user.scope(Permission.STOP)
    # An application may give its saga an id that looks like a turn of somebody else's conversation.
    if turn and (owner := await ownership_of_conversation(client, turn[0])) and owner.may_control(scope):
        await cancel_turn(client, *turn, reason)
    else:
        await client.get_workflow_handle(given.saga).cancel(reason=reason)
    return {}


async def approve(call: RequestContext, approval: ApprovalInput) -> JsonValue:
    """Grant or refuse a call."""
    closed = await decide_approval(
        call.site.client,
        approval.id,
        granted=approval.granted,
        by=call.user.account,
        reason=approval.reason,
        digest=approval.digest,
    )
    return as_json(closed)


async def answer(call: RequestContext, approval: ApprovalInput) -> JsonValue:
    """Let a conversation's user decide a question that is meant for them, but no approval of the policy."""
    report = await read_report(call.site.client, approval.saga)
    waiting = report.approvals if report else ()
    rule = next((request.rule for request in waiting if request.id == approval.id), None)
    if rule != KEEP_THE_REST and not call.site.users_answer:
        raise RequestDenied("only an approver can answer here: start the page with --users-answer to change that")
    if rule not in {INTERRUPT, KEEP_THE_REST}:
        raise RequestDenied("this is no open question of the agent; only an approver can decide other requests")
    return await approve(call, approval)


async def resolve(call: RequestContext, resolution: ResolveResidualInput) -> JsonValue:
    """Apply an operator's decision about an effect that could not be undone."""
    decision = ResidualDecision(
        step_no=resolution.step,
        choice=resolution.choice,
        by=call.user.account,
        reason=resolution.reason,
        despite_probe=resolution.despite_probe,
    )
    result = await decide(call.site.client, resolution.saga, decision)
    return {
        **as_json(result),
        "outcome": outcome_of(decision, result),
        "probe_objects": result.probe_objects,
    }


async def control_batch(call: RequestContext, control: BatchControlInput) -> JsonValue:
    """Pause, resume or cancel a batch."""
    client = call.site.client
    batch = control.batch
    match control.action:
        case "pause":
            await batches.pause(client, batch)
        case "cancel":
            await batches.cancel(client, batch, f"cancelled by {call.user.account}")
        case _:
            # A batch keeps the policy that it began with, which may be more lenient than the server's is now.
            await uploads.check_policy(call, batch)
            await batches.resume(client, batch, retry=RETRIES[control.action], review=only_as_shown(control.plan))
    return {}


# The switches for the faults of simulated providers.


class FaultSwitchInput(FrozenModel):
    """A fault to switch on or off."""

    fault: Name
    on: StrictBool


def simulator_of(call: RequestContext) -> Simulator:
    """Return the simulator. All tenants share it, so anyone but a default-tenant operator gets ``RequestDenied``."""
    # ``ANONYMOUS`` belongs to the default tenant, and stands for the simulator's owner.
    call.user.check(Permission.OPERATE, Ownership.of(ANONYMOUS), "simulator")
    if call.site.simulator is None:
        raise NotFound("simulator")
    return call.site.simulator


async def switch_fault(call: RequestContext, given: FaultSwitchInput) -> JsonValue:
    """Switch a fault; returns the simulator's state."""
    simulator = simulator_of(call)
    await simulator.switch(given.fault, on=given.on)
    return as_json(await simulator.read())


async def read_simulator(simulator: Simulator, topic: TopicState) -> None:
    """Publish the simulator's state: its faults, and the simulated providers' data."""
    topic.put("state", as_json(await simulator.read()))
