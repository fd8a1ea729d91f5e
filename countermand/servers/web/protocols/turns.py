"""One message as a turn, for clients that speak another protocol than the page."""

import json
import re
from collections.abc import AsyncGenerator

from countermand.agents.conversation.state import TurnState, TurnTicket
from countermand.agents.conversation.workflow import ChatSession
from countermand.saga.model.reports import ApprovalRequest
from countermand.servers.access.users import NotFound, Permission
from countermand.servers.web import conversations
from countermand.servers.web.events import open_topic
from countermand.servers.web.site import Call
from countermand.servers.web.views import SagaView


async def follow(call: Call, ticket: TurnTicket) -> AsyncGenerator[SagaView | str]:
    """Yield the turn's saga whenever it changes, and the words of its answer. The last item is the ended saga."""
    said, announced = "", set[str]()
    async for change in call.site.topics.follow({"turns": await open_topic(call, f"session:{session_of(ticket)}")}):
        value = json.loads(change.value)
        if change.key == f"words/{ticket.saga_id}":
            # After a reconnection to Redis, the words begin again.
            if value.startswith(said):
                yield value[len(said) :]
                said = value
        elif change.key == f"turn/{ticket.turn}":
            view = SagaView.model_validate(value)
            for action in {str(step.pending) for step in view.steps if step.pending and step.pending.url} - announced:
                announced.add(action)
                yield f"{action}\n\n"
            if not view.running and (rest := _rest(view.text, said)):
                yield rest
            yield view
            if not view.running:
                return


def session_of(ticket: TurnTicket) -> str:
    """The conversation that a turn belongs to."""
    return ticket.saga_id.rpartition("/")[0]


async def own_turn(call: Call, saga_id: str) -> TurnTicket:
    """The turn that runs a saga. Raises ``NotFound`` unless it is in one of the user's conversations."""
    turn = re.fullmatch(r"([A-Za-z0-9._-]{1,64})/t([0-9]{1,4})", saga_id)
    if turn is None:
        raise NotFound(f"turn {saga_id!r}")
    await conversations.find(call, turn[1], Permission.CHAT, must_exist=True)
    return TurnTicket(turn=int(turn[2]), saga_id=saga_id, turn_id=saga_id, state=TurnState.RUNNING)


async def own_turn_of(call: Call, saga_id: str) -> TurnTicket:
    """As ``own_turn``; of a saga over several messages, the turn that runs it now."""
    spanning = re.fullmatch(r"(.+)/s([0-9]+)", saga_id)
    if spanning is None:
        return await own_turn(call, saga_id)
    first = await own_turn(call, f"{spanning[1]}/t{spanning[2]}")
    status = await call.site.client.get_workflow_handle(session_of(first)).query(ChatSession.status)
    return next((turn for turn in status.turns if turn.state is TurnState.RUNNING), first)


def waiting(view: SagaView) -> list[ApprovalRequest]:
    """The saga's calls that wait for a person."""
    return [step.approval for step in view.steps if step.approval]


def _rest(text: str, said: str) -> str:
    """The part of an answer that was not streamed; a report of a rollback never is."""
    overlap = next(length for length in range(len(text), -1, -1) if said.endswith(text[:length]))
    return ("\n\n" if said and not overlap else "") + text[overlap:]
