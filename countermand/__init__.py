"""Teams of LLM agents whose tool calls are steps of Temporal sagas.

The names exported here are the public API; every other module is internal and may change. Names are loaded on first
use, because agents import LangGraph and LangChain, and a tool needs neither.
"""

from typing import TYPE_CHECKING

from countermand._lazy import exports

if TYPE_CHECKING:
    from countermand.agents.conversation.client import Chat
    from countermand.agents.team.definition import Agent, Team
    from countermand.agents.team.packs import BatchRecord, Pack
    from countermand.runtime.plugin import CountermandPlugin
    from countermand.saga.model.errors import (
        CountermandError,
        PolicyRefused,
        SagaRolledBack,
        ToolRefused,
        ToolUnavailable,
    )
    from countermand.saga.model.policy import Limits, Policy
    from countermand.saga.model.serving import served_tools
    from countermand.saga.model.tool import Tool
    from countermand.saga.model.toolset import Toolset
    from countermand.saga.model.types import (
        Cause,
        CauseKind,
        Compensation,
        Frozen,
        JsonObject,
        Limit,
        ListedEffect,
        Money,
        Outcome,
        Principal,
        ProbeAnswer,
        Probed,
        SagaOptions,
        SagaReport,
        SagaState,
        StepContext,
        Undone,
    )
    from countermand.saga.planned import Plan, PlannedSaga, PlannedStep
    from countermand.saga.transaction import Saga, transaction
    from countermand.tools.adapters import from_langchain, from_mcp, tool_for
    from countermand.tools.decorator import tool
    from countermand.tools.options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust

__all__ = [
    "Agent",
    "BatchRecord",
    "Cause",
    "CauseKind",
    "Chat",
    "Compensation",
    "Cost",
    "CountermandError",
    "CountermandPlugin",
    "Execution",
    "Frozen",
    "Guarantees",
    "JsonObject",
    "Limit",
    "Limits",
    "ListedEffect",
    "Money",
    "Monitoring",
    "Outcome",
    "Pack",
    "Plan",
    "PlannedSaga",
    "PlannedStep",
    "Policy",
    "PolicyRefused",
    "Principal",
    "ProbeAnswer",
    "Probed",
    "Saga",
    "SagaOptions",
    "SagaReport",
    "SagaRolledBack",
    "SagaState",
    "StepContext",
    "Team",
    "Tool",
    "ToolOptions",
    "ToolRefused",
    "ToolUnavailable",
    "Toolset",
    "Trust",
    "Undone",
    "from_langchain",
    "from_mcp",
    "served_tools",
    "tool",
    "tool_for",
    "transaction",
]

__getattr__ = exports(
    __name__,
    {
        "countermand.agents.conversation.client": ("Chat",),
        "countermand.agents.team.packs": ("BatchRecord", "Pack"),
        "countermand.agents.team.definition": ("Agent", "Team"),
        "countermand.runtime.plugin": ("CountermandPlugin",),
        "countermand.saga.model.errors": (
            "CountermandError",
            "PolicyRefused",
            "SagaRolledBack",
            "ToolRefused",
            "ToolUnavailable",
        ),
        "countermand.saga.model.policy": ("Limits", "Policy"),
        "countermand.saga.planned": ("Plan", "PlannedSaga", "PlannedStep"),
        "countermand.saga.transaction": ("Saga", "transaction"),
        "countermand.saga.model.tool": ("Tool",),
        "countermand.saga.model.toolset": ("Toolset",),
        "countermand.saga.model.serving": ("served_tools",),
        "countermand.saga.model.types": (
            "Cause",
            "CauseKind",
            "Compensation",
            "Frozen",
            "JsonObject",
            "Limit",
            "ListedEffect",
            "Money",
            "Outcome",
            "Principal",
            "ProbeAnswer",
            "Probed",
            "SagaOptions",
            "SagaReport",
            "SagaState",
            "StepContext",
            "Undone",
        ),
        "countermand.tools.adapters": ("from_langchain", "from_mcp", "tool_for"),
        "countermand.tools.decorator": ("tool",),
        "countermand.tools.options": ("Cost", "Execution", "Guarantees", "Monitoring", "ToolOptions", "Trust"),
    },
)
