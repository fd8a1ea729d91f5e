"""The saga's side of its client's model calls: their audit entries and their usage.

A client calls its model itself, and reports those calls with its next request.
"""

from collections.abc import Sequence

from countermand.saga.execution.audit_journal import AuditJournal
from countermand.saga.model.model_usage import (
    ModelUsage,
    measure_usage,
)
from countermand.saga.workflows.messages import ClientDecision, ModelDecision, RefusedCall


class ModelCallLog:
    """Audits a client's model calls and counts their usage, once each, however often they are reported.

    Attributes:
        usage: By model, since the saga or its current turn began.
    """

    def __init__(self, journal: AuditJournal, agent: str | None) -> None:
        self.usage: dict[str, ModelUsage] = {}
        self._journal = journal
        self._agent = agent or "graph"
        self._recorded_ids: set[str] = set()

    def record(self, decisions: Sequence[ClientDecision]) -> None:
        """Log and count the decisions that are new."""
        for decision in decisions:
            if decision.id in self._recorded_ids:
                continue
            self._recorded_ids.add(decision.id)
            if isinstance(decision, RefusedCall):
                self._journal.record_verdict(decision.tool, decision.args, rule=decision.rule, verdict="refused")
            else:
                self._log(decision)

    def _log(self, decision: ModelDecision) -> None:
        """Add a model call to the audit entries, to the saga's usage, and to the metrics."""
        model = decision.model
        agent = decision.agent or self._agent
        self._journal.record_decision(agent, model=model, prompt=decision.prompt, reply=decision.reply)
        self.usage[model] = self.usage.get(model, ModelUsage()).plus(decision.usage)
        measure_usage(model, decision.usage)
