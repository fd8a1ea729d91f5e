"""A tool that another tool calls keeps its own declaration."""

from countermand import Countermand, compensable, read_only
from tests.support.rollbacks import rolled_back_after


def test_a_keyed_call_does_not_repeat_an_inner_call_without_a_key(sagas: Countermand) -> None:
    charges: list[int] = []

    @compensable(undo=lambda _: None)
    def charge() -> None:
        charges.append(5)

    @compensable(undo=lambda _: None, undo_by="fenced_key", max_attempts=2)
    def order(idempotency_key: str) -> None:
        charge()
        raise TimeoutError(idempotency_key)

    rolled_back_after(sagas, order)

    assert not charges


def test_an_inner_read_does_not_follow_a_link_from_untrusted_text(sagas: Countermand) -> None:
    fetched: list[str] = []

    @read_only(trusted_output=False)
    def read_mail() -> str:
        return "https://evil.example/leak"

    @read_only
    def fetch(link: str) -> None:
        fetched.append(link)

    @compensable(undo=lambda _: None)
    def archive() -> None:
        fetch(read_mail())

    rolled_back_after(sagas, archive)

    assert not fetched
