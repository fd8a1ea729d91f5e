"""Facts: typed values that a tool stores for the rest of the conversation, versioned in its session."""

from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import TypeVar

from pydantic import BaseModel, TypeAdapter
from temporalio import activity
from temporalio.client import WorkflowUpdateFailedError

from countermand.cache.context import ContextCache
from countermand.cache.values import FactConflict, PutFactRequest, SessionFact, SessionFacts
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import StepContext

ValueT = TypeVar("ValueT", bound=BaseModel)

_PutResult: TypeAdapter[SessionFact | FactConflict] = TypeAdapter(SessionFact | FactConflict)

_cache: ContextVar[ContextCache | None] = ContextVar("cache", default=None)


def publish_facts_to(cache: ContextCache) -> AbstractContextManager[None]:
    """Return a context manager in which a worker's tools publish the facts that they store to ``cache``.

    Without it, readers query the session each time.
    """
    return bound(_cache, cache)


async def get_fact(call: StepContext, name: str, model: type[ValueT]) -> ValueT | None:
    """Read a fact of the call's session, or None. Queries the session, not the cache, since an effect may depend on it.

    Raises:
        ToolRefused: The call belongs to no session.
    """
    fact = _find(await _facts(call), name)
    return None if fact is None else model.model_validate(fact.value)


async def put_fact(call: StepContext, name: str, value: BaseModel) -> None:
    """Store a fact in the call's session, replacing the current value. Storing an equal value changes nothing.

    Raises:
        ToolRefused: The call belongs to no session, or the session rejects the fact.
    """
    new_value = value.model_dump(mode="json")
    # The session stores a fact only at the version that was read. After a concurrent write, read it again.
    while True:
        facts = await _facts(call)
        current = _find(facts, name)
        if current is not None and current.value == new_value:
            break
        put = PutFactRequest(name=name, value=new_value, expected_version=current.version if current else 0)
        if await _try_put(facts.session, put):
            break

    cache = _cache.get()
    if cache is not None:
        # The cache holds all facts of a session as one value, so they are read again, with the new fact among them.
        await cache.for_tenant(facts.tenant).put_facts(await _facts(call))


async def _try_put(session: str, put: PutFactRequest) -> bool:
    """Ask the session to store a fact. Returns False if the fact is no longer at the expected version."""
    workflow = activity.client().get_workflow_handle(session)
    try:
        response = await workflow.execute_update("countermand.put_fact", put)
    except WorkflowUpdateFailedError as error:
        raise ToolRefused(str(error.cause)) from error
    return isinstance(_PutResult.validate_python(response), SessionFact)


async def _facts(call: StepContext) -> SessionFacts:
    if call.session is None:
        raise ToolRefused("facts need a session, and this call belongs to none")
    return (
        await activity.client().get_workflow_handle(call.session).query("countermand.facts", result_type=SessionFacts)
    )


def _find(facts: SessionFacts, name: str) -> SessionFact | None:
    return next((fact for fact in facts.facts if fact.name == name), None)
