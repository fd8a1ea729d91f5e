"""The attempts of large batches fit into the payloads that batches pass from run to run."""

import random

from pydantic import BaseModel

from countermand.agents.batch.state import (
    LISTED,
    MAX_ATTEMPTS,
    MAX_CONCURRENCY,
    EndedAttempt,
    EndedAttempts,
    EndedField,
)
from countermand.agents.chat.turn_outcome import TurnOutcome

MAX_PAYLOAD = 2_000_000


class Carrier(BaseModel):
    """A model with attempts, as a batch's state."""

    ended: EndedField


def attempts(count: int, lines: int) -> EndedAttempts:
    """Attempts at all lines, one round after the other, with endings that compress badly."""
    chance = random.Random(count)  # noqa: S311 - the same in every run
    ended = EndedAttempts()
    for number in range(count // lines):
        order = sorted(range(lines), key=lambda place: place + chance.random() * MAX_CONCURRENCY)
        ended.extend(EndedAttempt(place, number + 1, chance.choice(list(TurnOutcome))) for place in order)
    return ended


def test_as_many_attempts_as_allowed_fit_into_a_payload() -> None:
    ended = attempts(MAX_ATTEMPTS, MAX_ATTEMPTS // 3)
    written = Carrier(ended=ended).model_dump_json()
    assert len(written) < 0.7 * MAX_PAYLOAD
    assert Carrier.model_validate_json(written).ended == ended


def test_few_attempts_are_readable() -> None:
    ended = attempts(LISTED, LISTED)
    assert Carrier(ended=ended).model_dump(mode="json")["ended"][0] == list(ended.part(0, 1)[0])


def test_compressed_attempts_of_running_batches_can_be_read() -> None:
    written = "eAGLjjbUMdAx1DGK1QGygLSOYayOUmlyXqJSLABflwb9"
    assert Carrier.model_validate({"ended": written}).ended.part(0) == (
        EndedAttempt(1, 1, TurnOutcome.COMPENSATED),
        EndedAttempt(0, 1, TurnOutcome.COMMITTED),
        EndedAttempt(1, 2, TurnOutcome.NO_EFFECT),
        EndedAttempt(2, 1, TurnOutcome.NEEDS_ATTENTION),
    )


def test_the_last_attempt_at_a_line_counts() -> None:
    ended = EndedAttempts([0, 1, 1], [1, 1, 2], [TurnOutcome.COMMITTED, TurnOutcome.COMPENSATED, TurnOutcome.COMMITTED])
    assert ended.last_states == {0: TurnOutcome.COMMITTED, 1: TurnOutcome.COMMITTED}
    ended.extend([EndedAttempt(2, 1, TurnOutcome.NO_EFFECT)])
    assert ended.last_states[2] is TurnOutcome.NO_EFFECT
    assert ended.last_numbers() == {0: 1, 1: 2, 2: 1}
