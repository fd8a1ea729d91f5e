"""The events of a session's feed: steps as they run and are undone, and the model's words as they arrive."""

from countermand.cache.feed import Feed
from countermand.saga.execution.activities import Phase, Watcher
from countermand.saga.model.types import JsonObject, StepContext

STEP = "step"
TEXT = "text"
"""The kinds of events."""


def step_watcher(feed: Feed) -> Watcher:
    """Reports steps to their session's feed; calls without a session have none."""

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
