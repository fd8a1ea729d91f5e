"""The content of a session's context: the agents' instructions, then the newest turns of the conversation."""

from collections.abc import Sequence

from langchain_core.messages import AnyMessage, HumanMessage, SystemMessage

from countermand.agents.context.messages import Messages, Notice, is_notice
from countermand.agents.team.definition import Agent, Team
from countermand.saga.audit.entries import digest

MAX_CONVERSATION_BYTES = 300_000
"""How much of the conversation a model receives; the oldest turns are dropped first. A payload holds 2 MB."""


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


def drop_oldest_turns(context: Sequence[AnyMessage]) -> list[AnyMessage]:
    """A context within ``MAX_CONVERSATION_BYTES``: whole turns are dropped, but never the last one."""
    starts = [
        place
        for place, message in enumerate(context)
        if isinstance(message, HumanMessage) and not is_notice(message, Notice.REMINDER)
    ]
    sizes = [len(Messages.dump_json([message])) for message in context]
    kept = [place for place in starts if sum(sizes[place:]) <= MAX_CONVERSATION_BYTES] or starts[-1:]
    return [*context[: starts[0]], *context[kept[0] :]] if kept else [*context]
