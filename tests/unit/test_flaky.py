"""The verdict on tests that failed and ran again."""

import pytest

from tests.support.flaky import verdict


@pytest.mark.parametrize(
    ("failed", "again", "listed", "code"),
    [
        ({"a"}, {"a"}, {}, 1),
        ({"a"}, {"a"}, {"a": "issue 1"}, 1),
        ({"a"}, set[str](), {}, 1),
        ({"a"}, set[str](), {"a": "issue 1"}, 0),
        ({"a", "b"}, set[str](), {"a": "issue 1"}, 1),
        ({"a", "b"}, {"b"}, {"a": "issue 1"}, 1),
        (set[str](), set[str](), {}, 1),
    ],
)
def test_only_listed_tests_may_fail_once(failed: set[str], again: set[str], listed: dict[str, str], code: int) -> None:
    assert verdict(failed, again, listed)[0] == code


def test_each_failed_test_is_listed() -> None:
    _, lines = verdict({"a", "b", "c"}, {"b"}, {"c": "issue 7: slow disk"})
    assert lines.splitlines() == [
        "FAILED twice: b",
        "FLAKY: a: passed the second time: fix it, or list it in tests/flaky.toml",
        "FLAKY: c: issue 7: slow disk",
    ]
