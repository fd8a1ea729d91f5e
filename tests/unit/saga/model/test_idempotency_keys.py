import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand.saga.model.idempotency_keys import call_key_of, derive_key, of_same_step, parse_call_key, undo_key_of
from countermand.saga.model.ids import StepId
from countermand.saga.model.masking import masked
from countermand.saga.model.pending import StepCompletion
from tests.support.keys import call_key, parsed

KEY = "1a2b3c4d-df8c-8f80-a227-0030a8e768ec"

steps = st.builds(StepId, st.text(min_size=1), st.binary(min_size=4, max_size=4).map(bytes.hex), st.integers(1, 999))


def test_the_derivation_never_changes_since_providers_hold_the_keys() -> None:
    assert call_key_of(StepId("order-7", "1a2b3c4d", 3)) == KEY
    assert undo_key_of(KEY) == "1a2b3c4d-df8c-8f80-a227-0032fc973b83"
    assert derive_key(KEY, "capture") == "1a2b3c4d-df8c-8f80-a227-0031b436f1ca"


@given(steps)
def test_all_keys_of_a_step_are_different_uuids_that_lead_back_to_it(step: StepId) -> None:
    key = call_key_of(step)
    undos = [undo_key_of(key), undo_key_of(key, ":again"), derive_key(undo_key_of(key), "refund")]
    keys = [key, derive_key(key, "undo"), *undos]
    next_key = call_key_of(step._replace(step_no=step.step_no + 1))

    assert len(set(keys)) == len(keys)
    assert all(str(uuid.UUID(each)) == each and uuid.UUID(each).version == 8 for each in keys)
    assert all(of_same_step(each, key) and not of_same_step(each, next_key) for each in keys)
    assert [each for each in keys if parse_call_key(each)] == [key]
    assert {parsed(each) for each in undos} == {parsed(key)}
    assert parsed(key).is_of(step.saga_id)
    assert (parsed(key).execution, parsed(key).step_no) == (step.execution, step.step_no)


def test_a_uuid_that_differs_in_any_digit_is_not_the_key_of_a_call() -> None:
    changed = {KEY[:at] + digit + KEY[at + 1 :] for at in range(len(KEY)) for digit in "0123456789abcdef"}

    assert [key for key in changed if parse_call_key(key)] == [KEY]


def test_a_completion_takes_no_foreign_uuid() -> None:
    with pytest.raises(ValueError, match="not the whole key of a step"):
        StepCompletion(key=str(uuid.uuid4()), status="changed")


def test_a_key_of_mostly_decimal_digits_is_not_masked_as_a_card_number() -> None:
    keys = [call_key(f"order-{number}", 1, "42424242") for number in range(3000)]

    assert [key for key in keys if masked(key) != key] == []


@pytest.mark.parametrize("suffix", ["", ":again:2", ":2026-11-01T10:20:30+00:00"])
def test_a_step_of_0_4_keeps_its_keys(suffix: str) -> None:
    old = "chat/t1:26bb93f2:1"
    undo_key = undo_key_of(old, suffix)

    assert undo_key == f"{old}:undo{suffix}"
    assert parsed(undo_key).call_key == old
    assert of_same_step(undo_key, old)
    assert not of_same_step(f"{old}1", old)
