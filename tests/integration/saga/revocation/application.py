"""The application of the state machine. Its methods take and return plain data, so another process can run them."""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple

from countermand import Countermand, Principal, SagaReport, SagaState, Selection, TenantScope
from countermand.operations import NotRevocable, ResidualAction, ResidualDecision, decide
from countermand.saga.model.reports import ResidualStatus
from countermand.saga.revocation.client import RevocationReport
from tests.integration.saga.revocation.stores import Fault, Fields, Store, Tools


class ToolCall(NamedTuple):
    tool: str
    args: Fields


class Application:
    """Makes the calls of agents, and does what an operator does."""

    def __init__(self, sagas: Countermand, store: Store) -> None:
        self._sagas = sagas
        self._tools = Tools(store)
        sagas.add(*self._tools.by_name.values())

    def commit(self, principal: Principal, calls: Sequence[ToolCall]) -> str:
        with self._sagas.transaction(principal=principal) as saga:
            for call in calls:
                self._tools.by_name[call.tool](**call.args, namespace=principal.tenant)
        return saga.id

    def report(self, saga_id: str) -> SagaReport:
        return self._sagas.report(saga_id)

    def preview(self, selection: Selection) -> RevocationReport | None:
        """None if the selection has no saga."""
        try:
            return self._sagas.preview_revoke(selection, by="operator", scope=TenantScope(tenant=selection.tenant))
        except NotRevocable:
            return None

    def confirm(self, job_id: str, tenant: str, fault: Fault | None) -> RevocationReport:
        self._tools.fault = fault
        try:
            return self._sagas.confirm_revoke(
                job_id, by="operator", reason="a bad prompt", scope=TenantScope(tenant=tenant)
            )
        finally:
            self._tools.fault = None

    def keep_conflicts(self, saga_id: str) -> None:
        """Decide as an operator would, so that the saga ends and releases its locks."""
        asyncio.run(self._keep_conflicts(saga_id))

    async def _keep_conflicts(self, saga_id: str) -> None:
        client = await self._sagas.client()
        while (report := await self._sagas.areport(saga_id)).state is not SagaState.PARTLY_COMPENSATED:
            for residual in report.residuals:
                if residual.status is ResidualStatus.CONFLICT:
                    await decide(
                        client,
                        saga_id,
                        ResidualDecision(step_no=residual.step_no, choice=ResidualAction.KEEP, by="operator"),
                    )
