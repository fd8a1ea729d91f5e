"""A signal ends a prompt at once, also one within a coroutine."""

import signal
from collections.abc import Generator
from contextlib import nullcontext

import pytest

from countermand.cli.terminal import interruption
from countermand.cli.terminal.signals import SIGNALS


@pytest.fixture
def handlers(monkeypatch: pytest.MonkeyPatch) -> Generator[None]:
    monkeypatch.setattr("countermand.cli.terminal.interruption._received_signals.last", None)
    before = {number: signal.signal(number, signal.SIG_DFL) for number in (*SIGNALS, signal.SIGALRM)}
    interruption.install_handlers()
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.usefixtures("handlers")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_prompt_reads_no_answer_after_a_signal(monkeypatch: pytest.MonkeyPatch, number: signal.Signals) -> None:
    def type_after_signal(_prompt: str) -> str:
        signal.raise_signal(number)
        return "y"

    async def ask() -> str:
        return interruption.read_answer()

    monkeypatch.setattr("builtins.input", type_after_signal)

    with pytest.raises(KeyboardInterrupt) if number is signal.SIGTERM else nullcontext():
        assert interruption.run(ask()) == ""
