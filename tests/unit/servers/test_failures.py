"""What the servers say about errors that are not the caller's."""

import pytest
from sqlalchemy.exc import OperationalError
from temporalio.exceptions import TemporalError

from countermand.payloads.converter import PayloadMissing
from countermand.saga.model.errors import AuditError
from countermand.servers.access.failures import EXPECTED, describe


def read_history() -> None:
    raise TemporalError("retrieval failed") from PayloadMissing("a file was changed")


def test_a_missing_file_is_named_although_the_sdk_wraps_that_error() -> None:
    with pytest.raises(TemporalError) as wrapped:
        read_history()

    assert describe(wrapped.value) == (503, "a file was changed")


@pytest.mark.parametrize(
    "error", [AuditError("postgresql://db"), OperationalError("", None, OSError("postgresql://db"))]
)
def test_a_database_outage_is_a_503_without_its_address(error: Exception) -> None:
    status, message = describe(error)

    assert (isinstance(error, EXPECTED), status, "postgresql" in message) == (True, 503, False)
