"""The values of the cache: immutable models, stored as JSON, never as pickle."""

import base64
import hashlib
from functools import cached_property
from typing import Annotated, Literal, Self

from pydantic import AliasChoices, Field, JsonValue, TypeAdapter

from countermand.saga.model.serialization import canonical
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.model.user_accounts import AccountId

Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9._-]{1,64}$")]
"""The id of a session. The pattern keeps braces and slashes out of Redis keys."""
NAME = TypeAdapter[str](Name)

Version = Annotated[int, Field(ge=0, lt=2**53)]
"""Counts up from 0. The bound is the largest integer that JSON and Lua represent exactly."""
Digest = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]


class ContextRef(FrozenModel):
    """Names the context that a turn is based on. Travels through Temporal instead of the messages."""

    session: Name
    version: Version
    digest: Digest


class VersionedValue(FrozenModel):
    """A part of a session's state at one version, of which the cache has a copy."""

    schema_version: Literal[1] = 1
    tenant: AccountId
    session: Name
    version: Version

    @classmethod
    def from_canonical(cls, data: bytes) -> Self:
        """Parse a value from canonical JSON, and cache those bytes: serializing again takes longer than parsing."""
        value = cls.model_validate_json(data)
        # This is where the cached property ``canonical`` keeps its value.
        vars(value)["canonical"] = data
        return value

    @cached_property
    def canonical(self) -> bytes:
        """The value as canonical JSON."""
        return canonical(self.model_dump(mode="json"))

    @cached_property
    def digest(self) -> str:
        """SHA-256 over the canonical JSON, in hexadecimal."""
        return hashlib.sha256(self.canonical).hexdigest()


class SessionContext(VersionedValue):
    """A session's conversation. Messages are JSON objects, which the cache does not interpret.

    ``state`` is the output of the session's graph besides its messages. Only the next turn reads
    ``private_state``; no reader of the conversation gets it.
    """

    messages: tuple[JsonObject, ...]
    state: JsonObject = Field(default={}, exclude_if=lambda state: not state)
    # Before 0.6 it was named ``carried``. A context is found by the digest of its bytes, so it can't be rewritten.
    private_state: JsonObject = Field(
        default={}, exclude_if=lambda state: not state, validation_alias=AliasChoices("private_state", "carried")
    )

    @property
    def ref(self) -> ContextRef:
        """The reference to exactly this context."""
        return ContextRef(session=self.session, version=self.version, digest=self.digest)


class CachedCheckpoint(VersionedValue):
    """The checkpoint at the end of a session's turn. ``data`` is its serialized form, in Base64."""

    data: str

    @classmethod
    def of(cls, plain: bytes, *, tenant: str, session: str, version: int) -> Self:
        """Wrap a serialized checkpoint for the cache."""
        return cls(tenant=tenant, session=session, version=version, data=base64.b64encode(plain).decode())

    @property
    def plain(self) -> bytes:
        """The serialized checkpoint."""
        return base64.b64decode(self.data)


class SessionFact(FrozenModel):
    """A value that a tool or an MCP client stored for a session; ``version`` counts its changes from 1."""

    name: Name
    value: JsonValue
    version: Version


class SessionFacts(VersionedValue):
    """All facts of a session. ``version`` counts their changes."""

    facts: tuple[SessionFact, ...]


class PutFactRequest(FrozenModel):
    """A fact to store if it is still at the version that the writer read; 0 for a new fact."""

    name: Name
    value: JsonValue
    expected_version: Version


class FactConflict(FrozenModel):
    """A fact was not stored, because it is at ``current_version`` and not at the expected one. 0 means absent."""

    current_version: Version


class FactRefused(FrozenModel):
    """The session refused the fact."""

    reason: str


class FeedEvent(FrozenModel):
    """One event of a session's feed. Readers resume after its ``id``."""

    id: str
    kind: Name
    data: JsonObject


class FeedDisconnected(FrozenModel):
    """The feed became unavailable. Query the workflow, or resume later after the event id ``after``."""

    after: str
