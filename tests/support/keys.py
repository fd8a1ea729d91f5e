"""Idempotency keys in tests: which saga and step an entry of a provider's ledger belongs to."""

from collections.abc import Iterable

from countermand import StepContext
from countermand.saga.model.idempotency_keys import ParsedKey, call_key_of, parse_key, saga_digest
from countermand.saga.model.ids import StepId

EXECUTION = "0badf00d"
"""The execution of a step that no workflow has run."""


def call_key(saga_id: str, step_no: int, execution: str = EXECUTION) -> str:
    """The key of a step's call."""
    return call_key_of(StepId(saga_id, execution, step_no))


def step_context(saga_id: str, step_no: int = 1) -> StepContext:
    """The context of a call that a test makes without a workflow."""
    return StepContext(saga_id=saga_id, execution=EXECUTION, step_no=step_no, key=call_key(saga_id, step_no))


def key_pattern(saga_id: str, step_no: int, *, undo: bool = False) -> str:
    """The ``key`` of a fault for a step's call or its undos, in an execution that is not known yet."""
    return f"*-{saga_digest(saga_id)}-{step_no:03x}{2 if undo else 0}*"


def parsed(key: str | None) -> ParsedKey:
    """The parts of a key, which must be that of a call or an undo."""
    parts = parse_key(key or "")
    assert parts is not None, f"{key!r} is not the key of a call or an undo"
    return parts


def is_of_saga(key: str | None, saga_id: str) -> bool:
    """Whether a key belongs to any step of a saga."""
    return f"-{saga_digest(saga_id)}-" in (key or "")


def saga_among(key: str | None, saga_ids: Iterable[str]) -> str:
    """The saga of a key, which must be one of these."""
    found = next((saga_id for saga_id in saga_ids if is_of_saga(key, saga_id)), None)
    assert found is not None, f"{key!r} belongs to none of the sagas"
    return found
