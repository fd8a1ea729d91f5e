import hashlib

import pytest
from pydantic import JsonValue, ValidationError

from countermand.cache.values import ContextRef, SessionContext
from tests.support.contexts import context


def test_the_digest_is_the_sha256_of_the_canonical_json() -> None:
    canonical = (
        b'{"messages":[{"content":"hello","type":"human"}],"schema_version":1,'
        b'"session":"s1","tenant":"default","version":1}'
    )
    assert context().canonical == canonical
    assert context().digest == hashlib.sha256(canonical).hexdigest()


def test_the_order_of_keys_does_not_change_the_digest() -> None:
    reordered = SessionContext(
        tenant="default", session="s1", version=1, messages=({"content": "hello", "type": "human"},)
    )
    assert reordered.ref == context().ref


@pytest.mark.parametrize(
    "other",
    [context(2), context(text="bye"), context(session="s2"), context(tenant="other")],
    ids=["version", "messages", "session", "tenant"],
)
def test_a_change_anywhere_changes_the_digest(other: SessionContext) -> None:
    assert other.digest != context().digest


@pytest.mark.parametrize("value", [2**53, 2**63, float("nan")], ids=repr)
def test_values_outside_of_i_json_survive_a_round_trip(value: JsonValue) -> None:
    kept = SessionContext(tenant="default", session="s1", version=1, messages=({"content": value},))
    read = SessionContext.model_validate_json(kept.canonical)

    assert read.digest == kept.digest
    assert read.digest != context(1).digest
    assert repr(read.messages) == repr(kept.messages)


@pytest.mark.parametrize("session", ["", "a/b", "a{b}", "x" * 65, "a b", "a\n"])
def test_an_invalid_session_id_is_refused(session: str) -> None:
    with pytest.raises(ValidationError, match="session"):
        ContextRef(session=session, version=0, digest="0" * 64)


def test_a_negative_version_is_refused() -> None:
    with pytest.raises(ValidationError, match="version"):
        ContextRef(session="s1", version=-1, digest="0" * 64)
