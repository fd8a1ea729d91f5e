"""The log contains no personal data and no secrets. With data and salt its digests can be proven, and forgotten."""

from contextlib import closing
from operator import itemgetter
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import JsonValue, TypeAdapter, ValidationError

from countermand.saga.audit.database import read_log
from countermand.saga.audit.entries import AuditEntry, RevokeEntry, StepEntry, digest, salted
from countermand.saga.audit.log import SALTS_FILE, SaltStore
from countermand.saga.audit.receipt_checks import read_entries
from tests.support.audit.trails import NOON, Trail, order

CARD = "tok_4242424242424242"
SAGA = "private"
ARGS: JsonValue = {"card": CARD, "email": "ada@example.org", "amount": 4200}


def private_order() -> list[AuditEntry]:
    entries = order(SAGA)
    for place in (1, 2):
        entries[place] = entries[place].model_copy(update={"args": digest(ARGS)})
    return entries


def stored_args(trail: Trail) -> str:
    with read_log(trail.path) as reader:
        (leaf,) = reader.leaves_of(SAGA)
    (step,) = (entry for entry in read_entries(body for _, body in leaf.entry_rows) if isinstance(entry, StepEntry))
    return step.args


def bytes_of(folder: Path) -> bytes:
    return b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())


def test_no_file_of_the_log_holds_a_secret_or_a_digest_that_could_be_guessed(trail: Trail) -> None:
    trail.append(SAGA, private_order())
    stored = bytes_of(trail.folder)
    assert SAGA.encode() in stored, "the saga is in these files"
    for secret in (CARD, "ada@example.org", digest(ARGS).removeprefix("sha256:")):
        assert secret.encode() not in stored


def proves(value: JsonValue, stored: str, salt: bytes) -> bool:
    return salted(digest(value), salt) == stored


def test_data_can_be_proven_until_the_salt_is_deleted(trail: Trail) -> None:
    trail.append(SAGA, private_order())
    stored = stored_args(trail)
    with closing(SaltStore(trail.folder / SALTS_FILE)) as salts:
        salt, other = itemgetter(SAGA, "s1")(salts.get_or_create([SAGA, "s1"]))
        assert proves(ARGS, stored, salt)
        assert not proves({"card": CARD, "email": "eve@example.org", "amount": 4200}, stored, salt)
        assert salts.forget(SAGA)
        assert not salts.forget(SAGA), "there is nothing left to forget"
    assert salt not in bytes_of(trail.folder), "the salt is no longer on disk"
    assert other in bytes_of(trail.folder), "another saga's salt still is"
    assert not proves(ARGS, stored, other), "another salt does not prove it"
    assert trail.verify(with_heads=True).ok, "the log still verifies"


def test_amending_a_forgotten_saga_does_not_make_it_provable_again(trail: Trail) -> None:
    trail.append(SAGA, private_order())
    stored = stored_args(trail)
    with closing(SaltStore(trail.folder / SALTS_FILE)) as salts:
        salts.forget(SAGA)
        receipt = trail.append(SAGA, [RevokeEntry(seq=1, time=NOON, actor="operator:grace")])
        fresh = salts.get_or_create([SAGA])[SAGA]
    assert receipt.n == 2
    assert not proves(ARGS, stored, fresh)


def test_equal_arguments_of_two_sagas_have_different_digests() -> None:
    salts = [b"one saga's salt", b"another saga's salt"]
    entry = private_order()[2]
    first, second = (entry.model_dump(context=salt)["args"] for salt in salts)
    assert first != second
    assert entry.model_dump()["args"] == digest(ARGS), "in history the digest is not salted"


@pytest.mark.parametrize("actor", ["operator:ada@example.org", "operator:Ada Lovelace", "Ada", "agent:", "operator:"])
def test_an_actor_must_be_an_account_name(actor: str) -> None:
    with pytest.raises(ValidationError, match="actor"):
        RevokeEntry(seq=1, time=NOON, actor=actor)


def test_a_plain_value_is_refused_where_a_digest_is_required() -> None:
    with pytest.raises(ValidationError, match="reason"):
        RevokeEntry(seq=1, time=NOON, actor="user", reason="I moved to Elm Street 5")


@settings(deadline=None)
@given(st.dictionaries(st.text("abcé€😀"), st.integers(-(2**53) + 1, 2**53 - 1) | st.booleans() | st.text("xyz")))
def test_the_order_of_keys_does_not_change_a_digest(value: dict[str, JsonValue]) -> None:
    reordered = dict(reversed(value.items()))
    assert digest(value) == digest(reordered)


def test_entries_survive_a_json_round_trip() -> None:
    adapter: TypeAdapter[list[AuditEntry]] = TypeAdapter(list[AuditEntry])
    entries = private_order()
    assert adapter.validate_json(adapter.dump_json(entries)) == entries
