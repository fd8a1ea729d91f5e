"""The reference article's workflow, written by hand with temporalio only."""

from collections.abc import Awaitable, Callable
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, ApplicationErrorCategory

with workflow.unsafe.imports_passed_through():
    from article import Made, pay, provision, route, terminate, unregister, void
    from pydantic import BaseModel

    from countermand.saga.model.default_timeouts import CALL_TIMEOUT
    from countermand.saga.model.errors import ToolRefused


class Step(BaseModel):
    """The input of a forward activity."""

    key: str
    order: str


class Undo(BaseModel):
    """The input of a compensation."""

    key: str
    undo_key: str


class Outcome(BaseModel):
    """The result of the workflow."""

    status: str
    error: str = ""
    compensations_executed: int = 0


@activity.defn
async def process_payment(step: Step) -> Made:
    """Forward step 1."""
    return await pay(step.key, step.order)


@activity.defn
async def refund_payment(undo: Undo) -> None:
    """Its compensation."""
    await void(undo.key, undo.undo_key)


@activity.defn
async def provision_server(step: Step) -> Made:
    """Forward step 2."""
    return await provision(step.key, step.order)


@activity.defn
async def terminate_server(undo: Undo) -> None:
    """Its compensation."""
    await terminate(undo.key, undo.undo_key)


@activity.defn
async def update_dns(step: Step) -> Made:
    """Forward step 3, always refused."""
    try:
        return await route(step.key, step.order)
    except ToolRefused as error:
        # Benign, as in a saga, so that neither worker logs the failure.
        raise ApplicationError(
            str(error), type="Refused", non_retryable=True, category=ApplicationErrorCategory.BENIGN
        ) from None


@activity.defn
async def remove_dns(undo: Undo) -> None:
    """Its compensation."""
    await unregister(undo.key, undo.undo_key)


ACTIVITIES = [process_payment, refund_payment, provision_server, terminate_server, update_dns, remove_dns]


def _retries(first_pause: float, attempts: int) -> RetryPolicy:
    return RetryPolicy(
        initial_interval=timedelta(seconds=first_pause),
        maximum_interval=timedelta(seconds=5),
        maximum_attempts=attempts,
    )


@workflow.defn
class PlainArticle:
    """Three steps, and a list of their compensations."""

    @workflow.run
    async def run(self, order: str) -> Outcome:
        """Place the order."""
        saga = workflow.info().workflow_id
        undos: list[tuple[int, Callable[[Undo], Awaitable[None]]]] = []
        try:
            for no, (step, undo) in enumerate(
                ((process_payment, refund_payment), (provision_server, terminate_server), (update_dns, remove_dns)),
                start=1,
            ):
                await workflow.execute_activity(
                    step,
                    Step(key=f"{saga}:{no}", order=order),
                    start_to_close_timeout=CALL_TIMEOUT,
                    retry_policy=_retries(0.2, 3),
                )
                undos.append((no, undo))
        except ActivityError as error:
            for no, undo in reversed(undos):
                await workflow.execute_activity(
                    undo,
                    Undo(key=f"{saga}:{no}", undo_key=f"{saga}:{no}:undo"),
                    start_to_close_timeout=CALL_TIMEOUT,
                    retry_policy=_retries(0.5, 5),
                )
            return Outcome(status="rolled_back", error=str(error.cause), compensations_executed=len(undos))
        return Outcome(status="completed")
