"""The ids that a saga derives: those of its steps, and those of the workflows that belong to it.

Step 3 of the saga ``order-7`` has an id such as ``order-7:1a2b3c4d:3``. The middle part is the execution id: Temporal
lets a closed workflow's id be used again, and the second ``order-7`` must not repeat the ids of the first.
Providers get an idempotency key that is derived from this id: see ``idempotency_keys.py``.
"""

import re
from hashlib import sha256
from typing import NamedTuple

from pydantic import JsonValue

KEY = "idempotency_key"
"""The parameter that Countermand fills with a call's idempotency key."""


LONGEST_SAGA_ID = 170
"""In bytes. On an SQL database, Temporal takes ids of up to 255, and the longest that a saga derives adds 85.

That is ``notify/rejected_completion/completion/<step id>/<digest>``.
"""

SETTLE = "countermand/settle/"
"""``countermand/settle/<saga id>:<execution>/<n>`` writes segment n of a saga's ledger."""

SETTLE_TYPE = "SettleSaga"

SEGMENTS_OF_0_6 = ("recover/", "revoke/", "residuals/")
"""With a saga's id, these name the workflows in which release 0.6 has continued that saga."""

JOB = "revocation/"
"""``revocation/<random>`` previews the revocation of many sagas, and then revokes them."""

LATE = "late/"
"""``late/<step id>/<attempt>`` starts the undo of an effect that arrived after its attempt was abandoned.

If the effect reaches a saga that is being resumed, the last part is random.
"""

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

AUDITED_AS = "countermand.audited_as"
"""The memo of a segment that a sender has started: the name under which the audit log has its entries."""

RECOVERS = "countermand.recovers"
"""The memo that says whether a segment rolls back a saga whose own workflow was terminated or timed out."""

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

APPLICATION_QUEUE = "-app-"
"""Precedes an application's name in its task queue."""

BATCH_QUEUE = "-batch"
"""Ends the name of the task queue on which an application runs its batches."""


_RESERVED_PREFIXES = (*SEGMENTS_OF_0_6, JOB, AUDIT, BATCH, REQUEST)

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


# The names of a saga, and of the workflows that write its ledger.

_SAGA_NAME = re.compile(r"(?P<saga_id>.+):(?P<execution>[0-9a-f]{8})", re.DOTALL)
_SEGMENT_ID = re.compile(rf"{SETTLE}{_SAGA_NAME.pattern}/(?P<no>\d+)(#\d+)?", re.DOTALL)


class SagaName(NamedTuple):
    """Identifies a saga, also if its id was used again; ``str`` joins the parts."""

    saga_id: str
    execution: str

    @classmethod
    def parse(cls, name: str) -> SagaName | None:
        """Split a name, or return None if it has no execution."""
        parts = _SAGA_NAME.fullmatch(name)
        return parts and cls(parts["saga_id"], parts["execution"])

    def __str__(self) -> str:
        return f"{self.saga_id}:{self.execution}"


class SegmentId(NamedTuple):
    """The parts of the id of a ``SettleSaga``; ``str`` joins them."""

    saga: SagaName
    no: int

    @classmethod
    def parse(cls, workflow_id: str) -> SegmentId | None:
        """Split a workflow's id, or return None if it is no segment's. The number of one of its seals may follow."""
        parts = _SEGMENT_ID.fullmatch(workflow_id)
        return parts and cls(SagaName(parts["saga_id"], parts["execution"]), int(parts["no"]))

    @property
    def next(self) -> SegmentId:
        """The id of the following segment."""
        return SegmentId(self.saga, self.no + 1)

    def __str__(self) -> str:
        return f"{SETTLE}{self.saga}/{self.no}"


def first_later_segment(saga_id: str, original_run_id: str, parent_id: str | None) -> SegmentId:
    """The segment that follows a run of a saga's own workflow. If the saga was resumed, a segment is its parent."""
    parent = SegmentId.parse(parent_id or "")
    return parent.next if parent else SegmentId(SagaName(saga_id, execution_of(original_run_id)), 1)


def append_id(workflow_id: str, submission: int) -> str:
    """The id of the workflow that retries one of a workflow's appends to the audit log, counted from 1."""
    return f"{AUDIT}{workflow_id}#{submission}" if submission > 1 else f"{AUDIT}{workflow_id}"


def saga_id_of(workflow_id: str) -> str:
    """The id of the saga that a workflow belongs to."""
    if segment := SegmentId.parse(workflow_id):
        return segment.saga.saga_id
    return workflow_id.partition("/")[2] if workflow_id.startswith(SEGMENTS_OF_0_6) else workflow_id


def queue_of_batches(task_queue: str) -> str:
    """The task queue for batch workflows, which a worker serves in addition to its own, with separate slots."""
    return f"{task_queue}{BATCH_QUEUE}"


def application_of(task_queue: str) -> str:
    """The name of the application that serves a task queue; the queue's own name if it is no application's."""
    queue = task_queue.removesuffix(BATCH_QUEUE)
    return queue.partition(APPLICATION_QUEUE)[2] or queue


def short_reference(saga_id: str) -> str:
    """Return what a customer reads out to name a saga, such as ``4821-0937-55``. Operators can search for it.

    Digits survive a phone call in any language. Two sagas may share a reference, and a search then finds both.
    """
    digits = f"{int(sha256(saga_id.encode()).hexdigest(), 16) % 10**10:010}"
    return f"{digits[:4]}-{digits[4:8]}-{digits[8:]}"
