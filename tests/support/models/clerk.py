"""An agent that follows the options of a turn, as the demo's agents do."""

from collections.abc import Sequence
from typing import Any

from langchain.agents import create_agent

from countermand import abort_transaction
from countermand.agents import TurnContext, TurnMiddleware
from countermand.testing import ScriptedModel


def clerk_with(
    *tools: Any, model: Any = None, name: str = "clerk", instructions: str = "Go.", middleware: Sequence[Any] = ()
) -> Any:
    """An unwrapped agent with these tools and ``abort_transaction``. Without a ``model``, each turn names one."""
    agent: Any = create_agent(
        model or ScriptedModel(steps=()),
        [*tools, abort_transaction],
        system_prompt=instructions,
        middleware=[TurnMiddleware(), *middleware],
        context_schema=None if model else TurnContext,
        name=name,
    )
    return agent
