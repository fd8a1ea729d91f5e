"""Which texts of errors may hide an effect, and which are ordinary refusals."""

import pytest

from countermand.tools.results import fault_in


@pytest.mark.parametrize(
    "returned",
    [
        {"error": "timed out"},
        {"error": ""},
        {"error": "upstream", "status": 502},
        {"ok": False, "detail": {"status_code": 504}},
        "Error: ",
        "Error: ReadTimeout('')",
        "Error: The read operation timed out",
        "Failed: HTTPConnectionPool(host='a', port=80): Max retries exceeded with url: /",
        "Error: ('Connection aborted.', RemoteDisconnected('Remote end closed connection without response'))",
        "Error: [Errno 104] Connection reset by peer",
        "Error: [Errno 111] Connection refused",
        "Error: [Errno 32] Broken pipe",
        "Error: All connection attempts failed",
        "Error: Server disconnected without sending a response.",
        "Error: server closed the connection unexpectedly",
        "Error: (2013, 'Lost connection to MySQL server during query')",
        "Error: Server error '503 Service Unavailable' for url",
        "Error: HTTP Error 500: Oops",
        "The API answered with status 502",
        "Error 504",
        "Error: DEADLINE_EXCEEDED",
        "Could not reach the booking service",
        "The request didn't reach the server",
        "Cannot connect to host shop.test:443",
        "The request has failed with code 530",
        ConnectionResetError(),
    ],
)
def test_a_fault_is_recognized(returned: object) -> None:
    assert fault_in(returned, {"time": "19:00", "direction": "out"})


@pytest.mark.parametrize(
    "returned",
    [
        {"error": "sold out"},
        {"error": "too many guests", "timeout": 30},
        {"error": "no such room", "status": 404},
        "The requested time outside opening hours, or time out of range",
        "The order does not reach the minimum of 20 EUR",
        "These flights don't connect",
        "Choose one of these:",
        "Room 503 is unavailable",
        "Error: 500 seats are too many",
        "No connection from Rome to Oslo on that day",
        "Error: an issue with the title 'Login timeout' exists",
    ],
)
def test_a_refusal_is_not_taken_for_a_fault(returned: object) -> None:
    assert not fault_in(returned, {"title": "Login timeout"})
