"""What a saga learns about a call besides its arguments: its tool, and the agent that chose it."""

import re
from collections.abc import Mapping

from countermand.saga.driven.described import DescribedTool, describe
from countermand.tools.langchain.saga_tool import Definition


def agent_in(metadata: Mapping[str, object]) -> str | None:
    """The name that ``create_agent`` has given to the agent of a run."""
    return re.sub(r"[^A-Za-z0-9._-]", "-", str(metadata.get("lc_agent_name") or ""))[:64] or None


def script_tools_of(definition: Definition) -> tuple[DescribedTool, ...]:
    """The tools that a script may call, with what the saga needs to plan it."""
    return tuple(describe(each.tool, each.results.schema()) for each in definition.script_tools)
