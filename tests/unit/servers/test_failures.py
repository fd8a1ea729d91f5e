"""The servers say which file of a history is missing, although the SDK wraps that error."""

import pytest
from temporalio.exceptions import TemporalError

from countermand.payloads.folder import PayloadMissing
from countermand.servers.access.failures import describe


def read_history() -> None:
    raise TemporalError("retrieval failed") from PayloadMissing("a file was changed")


def test_on_the_page() -> None:
    with pytest.raises(TemporalError) as wrapped:
        read_history()

    assert describe(wrapped.value) == (503, "a file was changed")
