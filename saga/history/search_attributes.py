"""The search attribute that lists sagas by state; recovery uses it to find sagas whose workflow closed too early."""

from temporalio import workflow
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes

from countermand.saga.model.types import SagaOptions, SagaState

SAGA_STATE = SearchAttributeKey.for_keyword("SagaState")


def initial_state(options: SagaOptions) -> TypedSearchAttributes | None:
    """For the start of a saga's workflow, which then needs no command to publish that it is open."""
    return TypedSearchAttributes([SearchAttributePair(SAGA_STATE, SagaState.OPEN)]) if options.visibility else None


def publish_state(options: SagaOptions, state: SagaState) -> None:
    """Put a saga's state into the search attribute, where the options say that the server has it."""
    if options.visibility:
        workflow.upsert_search_attributes([SAGA_STATE.value_set(state)])
