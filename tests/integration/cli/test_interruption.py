"""A signal cancels a command, which can clean up, and determines the exit code."""

import asyncio
import signal
from collections.abc import Iterator

import pytest

from countermand.cli.terminal import interruption


@pytest.fixture(autouse=True)
def _handlers() -> Iterator[None]:
    # By default, also under nohup, which ignores SIGHUP.
    numbers = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    before = {number: signal.signal(number, signal.SIG_DFL) for number in numbers}
    interruption.install_handlers()
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


async def interrupted(number: signal.Signals, times: int, cleaned: list[str]) -> str:
    """Receives signals; cleans up after each, and ends after the last."""
    for no in range(times):
        signal.raise_signal(number)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cleaned.append(f"cleaned up {no}")
            await asyncio.sleep(0)
            if no == times - 1:
                raise
    return "not cancelled"


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143), (signal.SIGHUP, 129)])
@pytest.mark.parametrize("times", [1, 2])
def test_a_cancelled_command_cleans_up_and_exits_with_the_signals_code(
    number: signal.Signals, code: int, times: int
) -> None:
    cleaned: list[str] = []

    with pytest.raises(KeyboardInterrupt):
        interruption.run(interrupted(number, times, cleaned))

    assert cleaned == [f"cleaned up {no}" for no in range(times)]
    assert interruption.exit_code() == code
    assert interruption.exit_requested() is (number is not signal.SIGINT)


def test_a_coroutine_can_handle_a_signal_and_the_count_restarts_with_the_next_run() -> None:
    async def handles_the_signal() -> str:
        signal.raise_signal(signal.SIGINT)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            return "continued"
        return ""

    with asyncio.Runner() as runner:
        results = [interruption.run_in(runner, handles_the_signal()) for _ in range(interruption.MAX_SIGNALS)]

    assert results == ["continued"] * interruption.MAX_SIGNALS


def test_a_cancel_without_a_signal_is_not_an_interruption() -> None:
    async def cancelled() -> None:
        raise asyncio.CancelledError

    with pytest.raises(asyncio.CancelledError):
        interruption.run(cancelled())


def test_a_signal_between_two_runs_is_a_keyboard_interrupt() -> None:
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGTERM)


def test_a_server_stopped_by_a_signal_ends_normally() -> None:
    async def command() -> int:
        signal.raise_signal(signal.SIGTERM)
        await interruption.wait_for_signal()
        await asyncio.sleep(0)
        return 0

    assert interruption.run(command()) == 0


def test_a_signal_that_was_ignored_at_the_start_remains_ignored() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    interruption.install_handlers()

    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
