"""The ids of the workflows that undo, hold and record a saga."""

RECOVER = "recover/"
"""``recover/<saga id>`` undoes a saga whose workflow was terminated or timed out."""

REVOKE = "revoke/"
"""``revoke/<saga id>`` undoes a committed saga."""

RESIDUALS = "residuals/"
"""``residuals/<saga id>`` holds the effects that are not undone yet, until they are or an operator gives them up."""

LATE = "late/"
"""``late/<step key>/<attempt>`` has an effect undone that came after its attempt was given up."""

COMPLETION = "completion/"
"""``completion/<step key>/<digest>`` delivers news about a pending call or undo."""

AUDIT = "audit/"
"""``audit/<workflow id>`` writes a workflow's entries to the audit log."""

NOTIFY = "notify/"
"""``notify/<kind>/<subject>`` delivers a notification."""

SWARM = "swarm/"
"""``swarm/<batch>`` runs a batch."""

LIMITS = "limits/"
"""``limits/<tenant>/<UTC day>`` counts a tenant's purchases and model calls of a day."""

REQUEST = "request/"
"""``request/<digest>-<attempt>`` is the saga of a request with an idempotency key; also the name of its memo."""

SWARM_QUEUE = "-swarm"
"""Ends the name of the task queue on which an application runs its batches."""


RESERVED = frozenset(
    {"countermand", "page", *(prefix[:-1] for prefix in (RECOVER, REVOKE, RESIDUALS, AUDIT, SWARM, REQUEST))}
)
"""No batch or conversation has one of these names: its sagas would be taken for other workflows, or take their ids."""


def workflow_ids_of(saga_id: str) -> tuple[str, ...]:
    """The ids of all workflows that may have run or undone a saga's steps, in the order of their start."""
    return saga_id, f"{RECOVER}{saga_id}", f"{REVOKE}{saga_id}", f"{RESIDUALS}{saga_id}"


def saga_id_of(workflow_id: str) -> str:
    """The id of the saga that a workflow belongs to."""
    for prefix in (RECOVER, REVOKE, RESIDUALS):
        if workflow_id.startswith(prefix):
            return workflow_id.removeprefix(prefix)
    return workflow_id
