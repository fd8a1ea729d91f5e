"""The search attributes: a saga's state, by which recovery finds it, and the owner of a saga, conversation or batch."""

from temporalio import workflow
from temporalio.common import SearchAttributeKey, SearchAttributePair, TypedSearchAttributes

from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Principal, SagaOptions

SAGA_STATE = SearchAttributeKey.for_keyword("SagaState")
SAGA_TENANT = SearchAttributeKey.for_keyword("SagaTenant")
SAGA_USER = SearchAttributeKey.for_keyword("SagaUser")
SEARCH_ATTRIBUTES = (SAGA_STATE, SAGA_TENANT, SAGA_USER)


def owned_by(options: SagaOptions, owner: Principal) -> TypedSearchAttributes | None:
    """For the start of a workflow that has an owner, but is not a saga."""
    return TypedSearchAttributes(_pairs(owner)) if options.visibility else None


def initial_state(
    options: SagaOptions, owner: Principal, state: SagaState = SagaState.OPEN
) -> TypedSearchAttributes | None:
    """For the start of a saga's workflow, which then needs no command to publish its state."""
    return TypedSearchAttributes(_pairs(owner, state)) if options.visibility else None


def publish_state(options: SagaOptions, state: SagaState, owner: Principal) -> None:
    """Put a saga's state and owner into the search attributes, where the options say that the server has them."""
    if options.visibility:
        workflow.upsert_search_attributes([pair.key.value_set(pair.value) for pair in _pairs(owner, state)])


def owner_in(attributes: TypedSearchAttributes) -> Principal | None:
    """The owner of a workflow; None if it has none, as the janitor and the workflows of other applications."""
    tenant = attributes.get(SAGA_TENANT)
    return Principal(tenant=tenant, user=attributes.get(SAGA_USER)) if tenant else None


def owner_query(owner: Principal) -> str:
    """The visibility query for a user's workflows; without a user, for all of the tenant. Ids contain no quotes."""
    return " AND ".join(f"{pair.key.name} = '{pair.value}'" for pair in _pairs(owner))


def _pairs(owner: Principal, state: SagaState | None = None) -> list[SearchAttributePair[str]]:
    values = (state, owner.tenant, owner.user)
    return [SearchAttributePair(key, value) for key, value in zip(SEARCH_ATTRIBUTES, values, strict=True) if value]
