"""The one schedule of growing pauses."""

from datetime import timedelta

from countermand.saga.model.backoff import Backoff


def test_pauses_grow_to_the_longest_and_add_up_to_the_total() -> None:
    assert list(Backoff(1, 5).seconds(total=20)) == [1, 2, 4, 5, 5, 3]
    assert list(Backoff(1, 5).seconds(total=0)) == []


def test_no_number_of_retries_overflows() -> None:
    assert Backoff(0.01, 300, factor=1.5).after_retries(10**6) == timedelta(minutes=5)


def test_a_pause_by_the_time_waited_has_the_same_bounds() -> None:
    pauses = [Backoff(1, 60, factor=1.5).after_waiting(timedelta(seconds=waited)) for waited in (0, 10, 1000)]

    assert [pause.total_seconds() for pause in pauses] == [1, 5, 60]
