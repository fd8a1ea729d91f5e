"""The saga's side of its client's model calls: their audit entries and their usage.

A client calls its model itself, and reports those calls with its next request.
"""

from collections.abc import Iterable, Sequence

from pydantic import BaseModel
from temporalio import workflow
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client

from countermand.saga.execution.audit_journal import AuditJournal
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.model_usage import (
    ModelUsage,
    measure_usage,
)
from countermand.saga.model.reports import KEEP_THE_REST
from countermand.saga.workflows.messages import ChoiceAboutRest, ClientDecision, ModelDecision, RefusedCall

_WITH_DECISIONS = {"countermand.call", "countermand.pause", "countermand.end"}
"""The updates and signals in which a run reports its model calls."""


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
            elif isinstance(decision, ChoiceAboutRest):
                verdict = "allowed" if decision.keeps else "refused"
                self._journal.record_verdict(KEEP_THE_REST, decision.question, rule="user", verdict=verdict)
            else:
                self._log(decision)

    def _log(self, decision: ModelDecision) -> None:
        """Add a model call to the audit entries, to the saga's usage, and to the metrics."""
        model = decision.model
        agent = decision.agent or self._agent
        self._journal.record_decision(agent, model=model, prompt=decision.prompt, reply=decision.reply)
        self.usage[model] = self.usage.get(model, ModelUsage()).plus(decision.usage)
        measure_usage(workflow.metric_meter(), model, decision.usage)


# The model usage of a saga, read from its history, which includes running and terminated sagas.


class _ClientRequestFields(BaseModel):
    """The relevant part of a graph's request to its saga."""

    decisions: tuple[ClientDecision, ...] = ()


async def usage_in(client: Client, saga_id: str) -> dict[str, ModelUsage]:
    """Sum a saga's model usage by model, from its newest run's history; empty if the workflow does not exist."""
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    if not history:
        return {}

    # Several requests may carry the same decision, which must count once.
    decisions: dict[str, ModelDecision] = {}
    for event in history.events:
        for decision in await _model_decisions_in(client, event):
            decisions[decision.id] = decision

    return usage_by_model(decisions.values())


def usage_by_model(decisions: Iterable[ModelDecision]) -> dict[str, ModelUsage]:
    """Sum the usage of model calls."""
    usage: dict[str, ModelUsage] = {}
    for decision in decisions:
        usage[decision.model] = usage.get(decision.model, ModelUsage()).plus(decision.usage)
    return usage


async def _model_decisions_in(client: Client, event: HistoryEvent) -> list[ModelDecision]:
    # An event is at most one of these two kinds. Protobuf returns empty values for the other.
    update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
    signal = event.workflow_execution_signaled_event_attributes
    if update.name not in _WITH_DECISIONS and signal.signal_name not in _WITH_DECISIONS:
        return []
    payloads = [*update.args.payloads, *signal.input.payloads]
    (sent,) = await client.data_converter.decode(payloads, [_ClientRequestFields])
    return [decision for decision in sent.decisions if isinstance(decision, ModelDecision)]
