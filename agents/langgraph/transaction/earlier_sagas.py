"""What a thread's earlier sagas leave to its next one: their spending, and the effects that they have not undone."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

from temporalio.client import Client

from countermand.saga.history.described_tools import tools_for
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.reports import (
    UNFINISHED,
    Residual,
    ResidualStatus,
    SagaReport,
)
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, JsonObject
from countermand.saga.policy.limits import SessionPolicyState
from countermand.saga.recovery.following import awaits_decision
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.tools import name_index


def is_call(step: RecordedStep, tool: str, args: JsonObject) -> bool:
    """Whether a step is a call of this tool with these arguments, also if a release has renamed the tool since."""
    return name_index.current_name(step.tool) == tool and step.args == args


def _can_be_repeated(residual: Residual, tool: ToolSpec | None) -> bool:
    """Whether the call of a residual may be made again: no effect is known to remain, and the saga only rechecks."""
    if tool is None or tool.undo is None:
        return False
    if residual.status is ResidualStatus.WATCHING:
        # A request that got no response may still reach the provider, and the saga would then undo it. Unless it finds
        # that effect by its key, it could hit the effect of the new call.
        return tool.undoes_by_key or (tool.probe_by == "key" and tool.undo_by is UndoBy.ID)
    # With this status, the call was undone, and the saga only rechecks that its effect is gone. Without a probe, it
    # does that with another undo, which could hit the effect of the new call.
    is_recheck_harmless = tool.undo_names_effect or tool.probe is not None
    return residual.status is ResidualStatus.SECOND_CHECK and is_recheck_harmless


@dataclass
class ResidualEffects:
    """The residual effects of a thread's earlier sagas, which a model that tries again would duplicate.

    Attributes:
        tools: The tools whose effects a fork has failed to undo or to recognize. Their calls need an approval.
        uncertain: The tools and fingerprints of the calls that may be in effect. An equal call needs an approval.
        calls: The calls whose residuals are not resolved. The very same call is refused.
        has_unknown_tool: This release lacks one of those tools. Any tool may be its successor, or its predecessor.
    """

    tools: set[str] = field(default_factory=set[str])
    uncertain: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    calls: list[RecordedStep] = field(default_factory=list[RecordedStep])
    has_unknown_tool: bool = False

    def may_be_repeated_by(self, tool: ToolSpec, fingerprint: str) -> bool:
        """Whether a call needs an approval, because it may repeat one of these effects."""
        is_listed = tool.name in self.tools or (tool.name, fingerprint) in self.uncertain
        return is_listed or (self.has_unknown_tool and tool.effect is not EffectKind.READ)

    async def add(self, client: Client, saga_ids: Iterable[str]) -> None:
        """Add the calls that some sagas have failed to undo, unless an operator has resolved them since.

        A saga that can no longer be read adds nothing.
        """
        for saga_id in saga_ids:
            with suppress(SagaNotFound):
                saga = await read_saga(client, saga_id)
                if saga.state not in UNFINISHED and not await awaits_decision(client, saga_id):
                    continue
                tools = await tools_for(client, saga_id)
                left = {each.key for each in saga.residuals if not _can_be_repeated(each, tools.find(each.tool))}
                self.calls += [step for step in saga.steps if step.call.step_key in left]

    def why_not(self, tool: str, args: JsonObject) -> str:
        """Return why a call is refused as the repeat of an unresolved effect, or an empty string."""
        for step in self.calls:
            if is_call(step, tool, args):
                # A customer may read this.
                return f"the same request may still be in effect as {step.call.saga_id}, so it can't be repeated yet"
        return ""


@dataclass
class EarlierSagas:
    """What a thread's earlier sagas leave to its next one.

    Attributes:
        policy_state: What they have spent and read.
        residual_effects: The effects that they have failed to undo, and which must not be made again.
    """

    policy_state: SessionPolicyState = field(default_factory=SessionPolicyState)
    residual_effects: ResidualEffects = field(default_factory=ResidualEffects)
    _later_reports: list[SagaReport] = field(default_factory=list[SagaReport])

    def inherit(self, policy_state: SessionPolicyState) -> None:
        """Add what one more saga has spent and read."""
        # Its state has the expenses of the sagas before it too, which may have been undone since.
        for report in self._later_reports:
            policy_state = policy_state.without_undone(report)
        self.policy_state = self.policy_state.merged(policy_state)

    def release_undone(self, report: SagaReport) -> None:
        """Subtract what a saga has undone from the thread's spending."""
        self._later_reports.append(report)
        self.policy_state = self.policy_state.without_undone(report)
