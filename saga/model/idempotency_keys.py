"""The idempotency keys that providers get: UUIDs (RFC 9562, version 8) that are derived from a step's id.

Many providers accept only a UUID, or only a short key. But a webhook or a list of effects has nothing except the key to
find its saga by, so the UUID has a structure. This is the key of the step ``order-7:1a2b3c4d:3``::

    1a2b3c4d-df8c-8f80-a227-0030a8e768ec
    └──┬───┘ └─────┬──────┘ └┬┘│└──┬───┘
    execution saga digest step kind check

All keys of a step differ only in their kind and their check value. The check value of a call's key is a digest of all
that precedes it, which tells the key from another system's UUID. It is no signature: anyone can compute it.

A test may call a tool with any text as its key. A key that is derived from such a text is that text with a suffix.
Countermand 0.4 sent such keys too: the step's id. Its providers know only those, so they are parsed like the others.
"""

import re
from enum import StrEnum
from hashlib import sha256
from typing import NamedTuple

from countermand.saga.model.ids import StepId

_UUID = re.compile(
    r"(?P<step>(?P<execution>[0-9a-f]{8})-(?P<saga>[0-9a-f]{4}-8[0-9a-f]{3}-[89ab][0-9a-f]{3})-(?P<no>[0-9a-f]{3}))"
    r"(?P<kind>[0-3])[0-9a-f]{8}"
)

_STEP_ID = re.compile(r"(?P<call>(?P<saga>.+):(?P<execution>[0-9a-f]{8}):(?P<no>[1-9][0-9]*))(:undo.*)?")


class _KeyKind(StrEnum):
    CALL = "0"
    DERIVED_FROM_CALL = "1"
    UNDO = "2"
    RESEND = "3"


class ParsedKey(NamedTuple):
    """What the key of a call or an undo says about its step."""

    saga_digest: str
    execution: str
    step_no: int
    call_key: str

    def is_of(self, saga_id: str) -> bool:
        """Whether the key belongs to any execution of this saga."""
        return self.saga_digest == saga_digest(saga_id)


def saga_digest(saga_id: str) -> str:
    """Return the three middle groups of a saga's keys: 42 bits of its id's digest, the version and the variant."""
    digits = sha256(saga_id.encode()).hexdigest()
    variant = "89ab"[int(digits[10], 16) % 4]
    return f"{digits[:4]}-8{digits[4:7]}-{variant}{digits[7:10]}"


def call_key_of(step: StepId) -> str:
    """Return the key of a step's call."""
    return _key(f"{step.execution:0>8}-{saga_digest(step.saga_id)}-{step.step_no:03x}", _KeyKind.CALL)


def undo_key_of(call_key: str, suffix: str = "", *, undone_parts: int = 0) -> str:
    """Return the key of a call's undo. Each ``suffix`` gives another key, for an undo that has to be made again.

    So does each resend after the undo of a part, because its undo is for another effect.
    """
    resend = f":resend:{undone_parts}" if undone_parts else ""
    name = f"{call_key}:undo{suffix}{resend}"
    parts = _UUID.fullmatch(call_key)
    return _key(parts["step"], _KeyKind.UNDO, name) if parts else name


def resend_key_of(call_key: str, undone_parts: int) -> str:
    """Return the key that a tool gets after so many undos of a partial effect."""
    name = f"{call_key}:resend:{undone_parts}"
    parts = _UUID.fullmatch(call_key)
    return _key(parts["step"], _KeyKind.RESEND, name) if parts else name


def original_key(key: str) -> str:
    """Return the key under which a saga knows the call that was resent with this one. Other keys stay as they are."""
    parts = _UUID.fullmatch(key)
    return _key(parts["step"], _KeyKind.CALL) if parts and parts["kind"] == _KeyKind.RESEND else key


def derive_key(key: str, purpose: str) -> str:
    """Derive another idempotency key, for a call or an undo that sends several requests.

    Args:
        key: The key that the call or the undo was given.
        purpose: Tells the request from the others. The same key and purpose always give the same UUID.

    Example::

        def charge(cents: int, idempotency_key: str) -> None:
            payment = payments.authorize(cents, idempotency_key=idempotency_key)
            payments.capture(payment.id, idempotency_key=derive_key(idempotency_key, "capture"))
    """
    name = f"{key}:{purpose}"
    parts = _UUID.fullmatch(key)
    if parts is None:
        return name
    kind = _KeyKind.UNDO if parts["kind"] == _KeyKind.UNDO else _KeyKind.DERIVED_FROM_CALL
    return _key(parts["step"], kind, name)


def of_same_step(key: str, call_key: str) -> bool:
    """Whether a key is a call's own, that of its undo, or derived from either."""
    parts = _UUID.fullmatch(call_key)
    return f"{key}:".startswith(parts["step"] if parts else f"{call_key}:")


def parse_call_key(key: str) -> ParsedKey | None:
    """Parse the key of a call. Return None for any other text, such as another system's UUID."""
    parsed = parse_key(key)
    return parsed if parsed and parsed.call_key == key else None


def parse_key(key: str) -> ParsedKey | None:
    """Parse the key of a call or an undo, or return None.

    The check value of an undo's key can't be verified without its suffix. Trust it only if a step has its ``call_key``.
    """
    parts = _UUID.fullmatch(key)
    if parts is None:
        step = _STEP_ID.fullmatch(key)
        return step and ParsedKey(saga_digest(step["saga"]), step["execution"], int(step["no"]), step["call"])
    call_key = _key(parts["step"], _KeyKind.CALL)
    step_no = int(parts["no"], 16)
    is_call_or_undo = key == call_key or parts["kind"] == _KeyKind.UNDO
    if not is_call_or_undo or step_no == 0:
        return None
    return ParsedKey(parts["saga"], parts["execution"], step_no, call_key)


def _key(step: str, kind: _KeyKind, name: str = "") -> str:
    check = sha256(f"countermand {step}{kind} {name}".encode()).hexdigest()[:8]
    return f"{step}{kind}{check}"
