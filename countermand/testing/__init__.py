"""The public API for tests of agents and tools: real servers, scripted models, the tool contract, proofs of rollback.

The pytest fixtures (``saga_env``, ``script``, ``cassette``) are in ``countermand.testing.plugin``.
"""

from typing import TYPE_CHECKING

from countermand._lazy import exports

if TYPE_CHECKING:
    from countermand.agents.models.scripted import Expect, RawCall, ScriptCall, ScriptStep
    from countermand.agents.team.files import load_team
    from countermand.agents.team.loading import load_tools
    from countermand.agents.turn.workflow import AgentSaga, TurnResult
    from countermand.testing.contract import Downstream, Finding, Happened, Rule, check_tool
    from countermand.testing.databases import DatabaseUnderTest
    from countermand.testing.env import SagaEnv, Talk
    from countermand.testing.prove import FaultPoint, Moment, prove_rollback
    from countermand.testing.servers import temporal_local, temporal_skipping
    from countermand.testing.waiting import until

__all__ = [
    "AgentSaga",
    "DatabaseUnderTest",
    "Downstream",
    "Expect",
    "FaultPoint",
    "Finding",
    "Happened",
    "Moment",
    "RawCall",
    "Rule",
    "SagaEnv",
    "ScriptCall",
    "ScriptStep",
    "Talk",
    "TurnResult",
    "check_tool",
    "load_team",
    "load_tools",
    "prove_rollback",
    "temporal_local",
    "temporal_skipping",
    "until",
]

__getattr__ = exports(
    __name__,
    {
        "countermand.agents.models.scripted": ("Expect", "RawCall", "ScriptCall", "ScriptStep"),
        "countermand.agents.team.files": ("load_team",),
        "countermand.agents.team.loading": ("load_tools",),
        "countermand.agents.turn.workflow": ("AgentSaga", "TurnResult"),
        "countermand.testing.contract": ("Downstream", "Finding", "Happened", "Rule", "check_tool"),
        "countermand.testing.databases": ("DatabaseUnderTest",),
        "countermand.testing.env": ("SagaEnv", "Talk"),
        "countermand.testing.prove": ("FaultPoint", "Moment", "prove_rollback"),
        "countermand.testing.servers": ("temporal_local", "temporal_skipping"),
        "countermand.testing.waiting": ("until",),
    },
)
