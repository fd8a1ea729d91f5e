"""The content of a session's context: the agents' instructions, a summary of the older turns, and the newest ones."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Annotated

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, SystemMessage
from pydantic import Field

from countermand.agents.context.messages import Messages, Notice, as_notice, is_notice
from countermand.agents.team.definition import Agent, Team
from countermand.saga.audit.entries import digest
from countermand.saga.model.types import Frozen

MAX_CONVERSATION_BYTES = 600_000
"""How much of its conversation a session keeps; a payload holds 2 MB. From half of this, it is summarized."""


class Compaction(Frozen):
    """A summary that a turn's graph has made, which the session's copy of the conversation adopts.

    Attributes:
        replaced: How many of the earlier turns' messages the summary replaces.
        summary: The text that replaces them.

    Example::

        if turn.compaction.replaced:
            print(turn.compaction.summary)
    """

    replaced: int = 0
    summary: str = ""

    def of(self, messages: Sequence[AnyMessage]) -> list[AnyMessage]:
        """The earlier turns, shortened. The summary has an answer, since some providers require alternating roles."""
        exchange: list[AnyMessage] = [HumanMessage(self.summary), AIMessage("Understood.")] if self.replaced else []
        return [*(as_notice(message, Notice.SUMMARY) for message in exchange), *messages[self.replaced :]]


Compacted = Annotated[Compaction, Field(exclude_if=lambda compaction: not compaction.replaced)]
"""Not serialized if nothing was shortened."""


def instruction_messages(team: Team) -> list[AnyMessage]:
    """The instructions of all agents, which the context begins with."""
    return [SystemMessage(agent.instructions) for agent in team.agents]


def with_instruction_digests(team: Team) -> Team:
    """The team with digests in place of its instructions; a session's turns read the texts from its context."""
    agents = [agent.model_copy(update={"instructions": digest(agent.instructions)}) for agent in team.agents]
    return team.model_copy(update={"agents": tuple(agents)})


def find_instructions(agent: Agent, context: Sequence[AnyMessage]) -> str:
    """The text of an agent's instructions, from the context if the agent has only their digest."""
    texts = [message.text for message in context if isinstance(message, SystemMessage)]
    return {digest(text): text for text in texts}.get(agent.instructions, agent.instructions)


def turn_starts(context: Sequence[AnyMessage]) -> list[int]:
    """The places of the messages that the user wrote."""
    return [
        place
        for place, message in enumerate(context)
        if isinstance(message, HumanMessage) and not any(is_notice(message, notice) for notice in Notice)
    ]


def drop_oldest_turns(context: Sequence[AnyMessage]) -> list[AnyMessage]:
    """A context within ``MAX_CONVERSATION_BYTES``, even if no model summarized it. The last turn is always kept."""
    starts = turn_starts(context)
    sizes = [len(Messages.dump_json([message])) for message in context]
    before = [0, *accumulate(sizes)]
    kept = [place for place in starts if before[-1] - before[place] <= MAX_CONVERSATION_BYTES] or starts[-1:]
    return [*context[: starts[0]], *context[kept[0] :]] if kept else [*context]
