"""Starts planned sagas: under an id that was never used, and with their search attribute, which saves a write."""

from typing import Any

from temporalio.client import Interceptor, OutboundInterceptor, StartWorkflowInput, WorkflowHandle
from temporalio.common import WorkflowIDReusePolicy
from typing_extensions import override

from countermand.saga.history.search_attributes import initial_state
from countermand.saga.model.plan import PLANNED_SAGA, Plan


class InitialState(Interceptor):
    """For clients; a saga that another client starts publishes its state itself."""

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _Starts(next)


class _Starts(OutboundInterceptor):
    @override
    async def start_workflow(self, input: StartWorkflowInput) -> WorkflowHandle[Any, Any]:
        plan = input.args[0] if input.workflow == PLANNED_SAGA and input.args else None
        if plan is not None:
            # A start that is repeated, say after a lost response, must not place the order twice.
            input.id_reuse_policy = WorkflowIDReusePolicy.REJECT_DUPLICATE
        if isinstance(plan, Plan) and input.search_attributes is None:
            input.search_attributes = initial_state(plan.options, plan.principal)
        return await super().start_workflow(input)
