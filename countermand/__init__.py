"""Teams of LLM agents whose tool calls are steps of Temporal sagas.

The names exported here are the public API; every other module is internal and may change. Names are loaded on first
use, because agents import LangGraph and LangChain, and a tool needs neither.
"""

from typing import TYPE_CHECKING

from countermand._lazy import exports

if TYPE_CHECKING:
    from countermand.agents.conversation.client import Chat
    from countermand.agents.conversation.state import Say, TurnState, TurnTicket
    from countermand.agents.models.usage import ModelCost, ModelPrice, Usage
    from countermand.agents.team.definition import Agent, ModelBudgets, Team
    from countermand.agents.team.packs import BatchRecord, Pack
    from countermand.agents.turn.dry_run import PlanLine
    from countermand.agents.turn.ending import Ending
    from countermand.agents.turn.workflow import TurnResult
    from countermand.cache.connection import Connection
    from countermand.cache.context import ContextCache
    from countermand.cache.encoding import Cipher
    from countermand.cache.feed import Feed
    from countermand.runtime.plugin import CountermandPlugin
    from countermand.saga.audit.log import AuditLog
    from countermand.saga.model.errors import (
        CountermandError,
        PolicyRefused,
        SagaFailed,
        SagaRolledBack,
        ToolDeclarationError,
        ToolMissing,
        ToolRefused,
        ToolUnavailable,
    )
    from countermand.saga.model.policy import Limits, Policy
    from countermand.saga.model.retries import CallPolicy
    from countermand.saga.model.serving import served_tools
    from countermand.saga.model.tool import Tool
    from countermand.saga.model.toolset import Toolset
    from countermand.saga.model.types import (
        ApprovalRequest,
        Cause,
        CauseKind,
        Compensation,
        Effect,
        EffectStatus,
        Frozen,
        JsonObject,
        Limit,
        ListedEffect,
        Money,
        Outcome,
        Principal,
        ProbeAnswer,
        Probed,
        Residual,
        SagaOptions,
        SagaReport,
        SagaState,
        StepContext,
        StepReport,
        Undone,
    )
    from countermand.saga.planned import Plan, PlannedSaga, PlannedStep
    from countermand.saga.policy.calls import Verdict
    from countermand.saga.policy.model_budgets import Budget, Used
    from countermand.saga.policy.session import SessionState
    from countermand.saga.transaction import Saga, transaction
    from countermand.tools.adapters import ExternalResult, from_langchain, from_mcp, tool_for
    from countermand.tools.decorator import tool
    from countermand.tools.options import Cost, Execution, Guarantees, Monitoring, ToolOptions, Trust

__all__ = [
    "Agent",
    "ApprovalRequest",
    "AuditLog",
    "BatchRecord",
    "Budget",
    "CallPolicy",
    "Cause",
    "CauseKind",
    "Chat",
    "Cipher",
    "Compensation",
    "Connection",
    "ContextCache",
    "Cost",
    "CountermandError",
    "CountermandPlugin",
    "Effect",
    "EffectStatus",
    "Ending",
    "Execution",
    "ExternalResult",
    "Feed",
    "Frozen",
    "Guarantees",
    "JsonObject",
    "Limit",
    "Limits",
    "ListedEffect",
    "ModelBudgets",
    "ModelCost",
    "ModelPrice",
    "Money",
    "Monitoring",
    "Outcome",
    "Pack",
    "Plan",
    "PlanLine",
    "PlannedSaga",
    "PlannedStep",
    "Policy",
    "PolicyRefused",
    "Principal",
    "ProbeAnswer",
    "Probed",
    "Residual",
    "Saga",
    "SagaFailed",
    "SagaOptions",
    "SagaReport",
    "SagaRolledBack",
    "SagaState",
    "Say",
    "SessionState",
    "StepContext",
    "StepReport",
    "Team",
    "Tool",
    "ToolDeclarationError",
    "ToolMissing",
    "ToolOptions",
    "ToolRefused",
    "ToolUnavailable",
    "Toolset",
    "Trust",
    "TurnResult",
    "TurnState",
    "TurnTicket",
    "Undone",
    "Usage",
    "Used",
    "Verdict",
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
        "countermand.agents.conversation.state": ("Say", "TurnState", "TurnTicket"),
        "countermand.agents.models.usage": ("ModelCost", "ModelPrice", "Usage"),
        "countermand.agents.team.definition": ("Agent", "ModelBudgets", "Team"),
        "countermand.agents.team.packs": ("BatchRecord", "Pack"),
        "countermand.agents.turn.dry_run": ("PlanLine",),
        "countermand.agents.turn.ending": ("Ending",),
        "countermand.agents.turn.workflow": ("TurnResult",),
        "countermand.cache.connection": ("Connection",),
        "countermand.cache.context": ("ContextCache",),
        "countermand.cache.encoding": ("Cipher",),
        "countermand.cache.feed": ("Feed",),
        "countermand.runtime.plugin": ("CountermandPlugin",),
        "countermand.saga.audit.log": ("AuditLog",),
        "countermand.saga.model.errors": (
            "CountermandError",
            "PolicyRefused",
            "SagaFailed",
            "SagaRolledBack",
            "ToolDeclarationError",
            "ToolMissing",
            "ToolRefused",
            "ToolUnavailable",
        ),
        "countermand.saga.model.policy": ("Limits", "Policy"),
        "countermand.saga.model.retries": ("CallPolicy",),
        "countermand.saga.model.serving": ("served_tools",),
        "countermand.saga.model.tool": ("Tool",),
        "countermand.saga.model.toolset": ("Toolset",),
        "countermand.saga.model.types": (
            "ApprovalRequest",
            "Cause",
            "CauseKind",
            "Compensation",
            "Effect",
            "EffectStatus",
            "Frozen",
            "JsonObject",
            "Limit",
            "ListedEffect",
            "Money",
            "Outcome",
            "Principal",
            "ProbeAnswer",
            "Probed",
            "Residual",
            "SagaOptions",
            "SagaReport",
            "SagaState",
            "StepContext",
            "StepReport",
            "Undone",
        ),
        "countermand.saga.planned": ("Plan", "PlannedSaga", "PlannedStep"),
        "countermand.saga.policy.calls": ("Verdict",),
        "countermand.saga.policy.model_budgets": ("Budget", "Used"),
        "countermand.saga.policy.session": ("SessionState",),
        "countermand.saga.transaction": ("Saga", "transaction"),
        "countermand.tools.adapters": ("ExternalResult", "from_langchain", "from_mcp", "tool_for"),
        "countermand.tools.decorator": ("tool",),
        "countermand.tools.options": ("Cost", "Execution", "Guarantees", "Monitoring", "ToolOptions", "Trust"),
    },
)
