"""The ids that a saga derives: those of its steps, and those of the workflows that belong to it.

Step 3 of the saga ``order-7`` has an id such as ``order-7:1a2b3c4d:3``. The middle part is the execution id: Temporal
lets a closed workflow's id be used again, and the second ``order-7`` must not repeat the ids of the first.
Providers get an idempotency key that is derived from this id: see ``idempotency_keys.py``.
"""

from typing import NamedTuple

from pydantic import JsonValue

KEY = "idempotency_key"
"""The parameter that Countermand fills with a call's idempotency key."""


RECOVER = "recover/"
"""``recover/<saga id>`` undoes a saga whose workflow was terminated or timed out."""

REVOKE = "revoke/"
"""``revoke/<saga id>`` undoes a committed saga."""

JOB = "revocation/"
"""``revocation/<random>`` previews the revocation of many sagas, and then revokes them."""

RESIDUALS = "residuals/"
"""``residuals/<saga id>`` holds the effects that are not undone yet, until they are or an operator gives them up."""

LATE = "late/"
"""``late/<step id>/<attempt>`` starts the undo of an effect that arrived after its attempt was abandoned."""

COMPLETION = "completion/"
"""``completion/<step id>/<digest>`` delivers the completion of a pending call or undo."""

AUDIT = "audit/"
"""``audit/<workflow id>`` writes a workflow's entries to the audit log."""

NOTIFY = "notify/"
"""``notify/<kind>/<subject>`` delivers a notification."""

BATCH = "batch/"
"""``batch/<batch>`` is a batch's workflow."""

BATCH_TYPE = "BatchWorkflow"

UNLOCK = "countermand/unlock/"
"""``countermand/unlock/<random>`` releases locks once the database is available again."""

REQUEST = "request/"
"""``request/<digest>-<attempt>`` is the saga of a request with an idempotency key; also the name of its memo."""

RUN = "run-"
"""``run-<random>`` is the saga of a graph's run, or of a block, without an idempotency key."""

HELD = "countermand.held"
"""The memo of a turn that waits for another release: what the workers' code lacks."""

STARTED_BY = "countermand.started_by"
"""The memo of a saga that acts for another user than the one who has started it: that starter's ``Principal``."""

OPTIONS = "countermand.options"
"""The memo of a user's workflow that has passed options to its saga: those ``SagaOptions``, for a recovery."""

SAGA_RUN = "countermand.saga_run"
"""The memo of a retry that has no saga of its own: its run's id, and that of the attempt that has committed."""

UNVERSIONED = "unversioned"
"""The build id of a worker without one. The SDK's default is a hash of all loaded modules, which takes 0.4 s."""

CLIENT_OVERDUE = "countermand.client_overdue"
"""The memo of a saga whose lease is in its grace period."""

BATCH_QUEUE = "-batch"
"""Ends the name of the task queue on which an application runs its batches."""


_RESERVED_PREFIXES = (RECOVER, REVOKE, JOB, RESIDUALS, AUDIT, BATCH, REQUEST)

# A saga's id begins with the name of its batch or conversation. ``countermand/`` begins the ids of internal workflows.
RESERVED = frozenset({"countermand", *(prefix.removesuffix("/") for prefix in _RESERVED_PREFIXES)})
"""Names forbidden for batches and conversations: their sagas' ids could collide with those of internal workflows."""


class StepId(NamedTuple):
    """The parts of a step's id; ``str`` joins them. Only a call outside of a workflow has no execution."""

    saga_id: str
    execution: str
    step_no: int

    def __str__(self) -> str:
        return ":".join(str(part) for part in self if part)


def execution_of(original_run_id: str) -> str:
    """Return the id that distinguishes executions which share a workflow id. A reset does not change it."""
    # The start of a UUIDv7 is a time; its end is random.
    return original_run_id[-8:]


# How to recognize idempotency keys in tool arguments: a key comes from the saga step, never from a model.


def is_key(name: str) -> bool:
    """Whether a field holds an idempotency key: ``idempotencyKey``, ``Idempotency-Key``, ``IDEMPOTENCY_KEY``."""
    return _normalized(name) in {"idempotencykey", "xidempotencykey"}


def find_idempotency_key(args: JsonValue) -> str | None:
    """The path of the first idempotency key in a call's arguments, at any depth, or None.

    The policy refuses such a call: a model that makes up a new key for each retry would repeat the effect.
    """
    todo: list[tuple[str, JsonValue]] = [("", args)]
    while todo:
        path, value = todo.pop()
        if isinstance(value, list):
            todo += [(f"{path}.{index}", item) for index, item in enumerate(value)]
        elif isinstance(value, dict):
            for name, item in value.items():
                if is_key(name):
                    return f"{path}.{name}".removeprefix(".")
                todo.append((f"{path}.{name}", item))
    return None


def _normalized(name: str) -> str:
    return "".join(filter(str.isalnum, name)).lower()


# The ids of the workflows that undo, hold and record a saga.


def workflow_ids_of(saga_id: str) -> tuple[str, ...]:
    """The ids of all workflows that may have run or undone a saga's steps, in the order of their start."""
    return saga_id, f"{RECOVER}{saga_id}", f"{REVOKE}{saga_id}", f"{RESIDUALS}{saga_id}"


def saga_id_of(workflow_id: str) -> str:
    """The id of the saga that a workflow belongs to."""
    for prefix in (RECOVER, REVOKE, RESIDUALS):
        if workflow_id.startswith(prefix):
            return workflow_id.removeprefix(prefix)
    return workflow_id
