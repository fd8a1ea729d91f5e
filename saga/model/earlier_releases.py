"""How to read the sagas of Countermand 0.4 and 0.5. No upgrade can rewrite their histories or their signed records."""

import re

from temporalio.common import SearchAttributeKey, TypedSearchAttributes

from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.ids import BATCH_QUEUE, REQUEST
from countermand.saga.model.types import StepContext


def is_from_before_0_6(attributes: TypedSearchAttributes) -> bool:
    """Whether a workflow has the search attributes of those releases. Today's code can't replay it."""

    def has(name: str) -> bool:
        return attributes.get(SearchAttributeKey.for_keyword(name)) is not None

    # Only 0.5 has set a format, and only 0.4 has published a state without a digest.
    return has("SagaFormat") or (has("SagaState") and not has("SagaDigest"))


def tool_of(recorded_name: str, call: StepContext) -> str:
    """Today's name of a step's tool. The rule tells the reservation of a daily limit from an application's tool."""
    return RESERVE_LIMIT if (recorded_name, call.rule) == ("reserve_limit", "limit.day") else recorded_name


# 0.4 ran the lines of a batch on a task queue that no worker serves now. An application's name may end alike.


def queue_of_run(queue: str, root_id: str | None) -> str:
    """Today's task queue of a workflow. ``root_id`` is the id of its batch's workflow, if it belongs to one."""
    return _batch_queue(queue) if (root_id or "").startswith("swarm/") else queue


def queue_of_record(queue: str, call: StepContext) -> str:
    """Today's task queue of a recorded saga with this call. Only 0.4 has used a step's id as its key."""
    is_line = "/" in call.saga_id and call.session is None and not call.saga_id.startswith(REQUEST)
    return _batch_queue(queue) if is_line and call.key == call.step_id else queue


def _batch_queue(queue: str) -> str:
    return re.sub("-swarm$", BATCH_QUEUE, queue)
