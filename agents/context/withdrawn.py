"""What a conversation keeps of the messages that an edit has withdrawn: the effects that remain."""

from collections.abc import Sequence

from langchain_core.messages import AIMessage, AnyMessage, HumanMessage
from pydantic import Field

from countermand.agents.context.history import turn_starts
from countermand.agents.context.messages import Notice, as_notice, is_notice
from countermand.saga.model.types import Frozen

_QUESTION = "I have withdrawn some messages. What is left of them?"


class WithdrawnEffect(Frozen):
    """A step of a withdrawn message that is in effect, or may be."""

    saga: str
    tool: str
    args: str = Field(description="Masked, and cut to a line.")
    undo: str = Field(description="What its undo does; empty if the edit can't undo it.")


class Withdrawn(Frozen):
    """The turns from ``first`` on are no longer part of the conversation."""

    first: int
    remains: tuple[WithdrawnEffect, ...] = ()


def cut_back(conversation: Sequence[AnyMessage], turns: int, withdrawn: Withdrawn) -> list[AnyMessage]:
    """A conversation without its last turns, and with a notice of what is left of them."""
    cut = turn_starts(conversation)[-turns]
    # They may be about the sagas of messages that are kept.
    left = [message for message in conversation[cut:] if is_notice(message, Notice.SETTLEMENT)]
    if withdrawn.remains:
        calls = "".join(f"\n- {effect.tool} {effect.args}, in {effect.saga}" for effect in withdrawn.remains)
        text = f"These calls could not be undone. They remain in effect, and must not be made again unasked:{calls}"
        # Not in the user's name: the policy trusts the values that the user has written.
        left.append(as_notice(AIMessage(text), Notice.EDIT))
    question = [as_notice(HumanMessage(_QUESTION), Notice.EDIT)] if left else []
    return [*conversation[:cut], *question, *left]
