"""A session in the context cache: the conversation that a turn continues, and the events of its feed."""

from collections.abc import Sequence

from langchain_core.messages import AnyMessage
from temporalio import activity

from countermand.agents.context.messages import as_json, from_json
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.cache.values import Context, ContextRef
from countermand.saga.execution.activities import Phase, Watcher
from countermand.saga.model.types import JsonObject, StepContext

STEP = "step"
TEXT = "text"
"""The kinds of events."""


# Reads the conversation that a turn continues: from the near cache, then Redis, then the session's workflow.


class ContextReader:
    """Reads a conversation by reference: from the cache, or on a miss by querying the session's workflow.

    Args:
        cache: Shared by all workers; None queries the workflow every time.
    """

    def __init__(self, cache: ContextCache | None = None) -> None:
        self._cache = cache

    async def read(self, ref: ContextRef, tenant: str) -> list[AnyMessage]:
        """The messages of exactly this version of a conversation. Call it in an activity."""
        context = await self._cache.for_tenant(tenant).get(ref) if self._cache else None
        reads = activity.metric_meter().create_counter("countermand_context_reads", "Contexts read, by source.")
        reads.add(1, {"source": "workflow" if context is None else "cache"})
        if context is None:
            session = activity.client().get_workflow_handle(ref.session)
            context = await session.query("countermand.context", result_type=Context)
            await self._put(context)
        return from_json(context.messages)

    async def cache_next(self, ref: ContextRef, tenant: str, messages: Sequence[AnyMessage], state: JsonObject) -> None:
        """Cache the conversation as it will be if the turn ends with these messages.

        If the turn ends otherwise, the next turn's reference has another digest, so this entry is never read.
        """
        if self._cache is not None:
            version, said = ref.version + 1, as_json(messages)
            await self._put(Context(tenant=tenant, session=ref.session, version=version, messages=said, state=state))

    async def _put(self, context: Context) -> None:
        if self._cache is not None:
            await self._cache.for_tenant(context.tenant).put(context.ref, context)


# The events of a session's feed: steps as they run and are undone, and the model's words as they arrive.


def step_watcher(feed: Feed) -> Watcher:
    """Return a watcher that appends each step's phases to its session's feed. It skips calls without a session."""

    async def watch(call: StepContext, phase: Phase) -> None:
        if call.session is not None:
            undo = call.key != call.step_key
            step: JsonObject = {
                "saga": call.saga_id,
                "step": call.step_no,
                "undo": undo,
                "phase": phase,
                "agent": call.agent,
            }
            await feed.for_tenant(call.principal.tenant).append(call.session, STEP, step)

    return watch
