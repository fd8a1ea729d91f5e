"""One message as a turn, for clients that speak another protocol than the page."""

import json
from collections.abc import AsyncGenerator
from dataclasses import dataclass

from countermand.agents.conversation.client import Chat
from countermand.agents.conversation.state import Say, TurnState, TurnTicket
from countermand.saga.audit.chain import Signer
from countermand.saga.model.types import ApprovalRequest
from countermand.servers.web.joining import join
from countermand.servers.web.live import Topics
from countermand.servers.web.views import SagaView


@dataclass(frozen=True)
class Turns:
    """Sends messages, and follows their turns by the same topics as the page.

    Attributes:
        template: A conversation with the settings of new ones.
        topics: The live topics.
        approver: Signs the decisions on approvals.
    """

    template: Chat
    topics: Topics
    approver: Signer | None

    async def say(self, session: str, text: str, *, turn_id: str, by: str) -> TurnTicket:
        """Send a message; one that is sent again with the same ``turn_id`` is the same turn.

        Raises:
            CountermandError: The session accepts no more messages, or its team can't run.
        """
        return await (await join(self.template, session)).say(Say(turn_id=turn_id, text=text, by=by))

    async def follow(self, ticket: TurnTicket) -> AsyncGenerator[SagaView | str]:
        """Yield the turn's saga whenever it changes, and the words of its answer. The last item is the ended saga."""
        session = ticket.saga_id.rpartition("/")[0]
        said = ""
        async for change in self.topics.follow([f"session:{session}"]):
            value = json.loads(change.value)
            if change.key == f"words/{ticket.saga_id}":
                # After a reconnection to Redis, the words begin again.
                if value.startswith(said):
                    yield value[len(said) :]
                    said = value
            elif change.key == f"turn/{ticket.turn}":
                view = SagaView.model_validate(value)
                if not view.running and (rest := _rest(view.text, said)):
                    yield rest
                yield view
                if not view.running:
                    return


def ticket_of(saga_id: str) -> TurnTicket | None:
    """The turn that runs a saga; None if the saga is not a turn of a session."""
    session, _, turn = saga_id.rpartition("/t")
    if not session or not turn.isdecimal():
        return None
    return TurnTicket(turn=int(turn), saga_id=saga_id, turn_id=saga_id, state=TurnState.RUNNING)


def waiting(view: SagaView) -> list[ApprovalRequest]:
    """The saga's calls that wait for a person."""
    return [step.approval for step in view.steps if step.approval]


def _rest(text: str, said: str) -> str:
    """The part of an answer that was not streamed; a report of a rollback never is."""
    overlap = next(length for length in range(len(text), -1, -1) if said.endswith(text[:length]))
    return ("\n\n" if said and not overlap else "") + text[overlap:]
