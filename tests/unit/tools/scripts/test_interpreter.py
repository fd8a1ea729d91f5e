"""The interpreter repeats a script exactly, and gives it nothing but its answers."""

import pytest

from countermand.tools.scripts.interpreter import MAX_PRINTED, run_to_next_call
from countermand.tools.scripts.progress import CompletedScriptCall, ScriptProgress, ScriptToolCall


def test_a_script_pauses_at_each_call_and_continues_with_the_answers() -> None:
    script = "a = first(n=1)\nprint(a)\nb = second(of=a)\n[a, b]"
    first, second = ScriptToolCall(tool="first", args={"n": 1}), ScriptToolCall(tool="second", args={"of": {"id": "x"}})
    answered = [CompletedScriptCall(call=first, result={"id": "x"}), CompletedScriptCall(call=second, result=2)]

    assert run_to_next_call(script) == ScriptProgress(call=first)
    assert run_to_next_call(script, answered[:1]) == ScriptProgress(call=second, printed="{'id': 'x'}\n")
    assert run_to_next_call(script, answered).output == [{"id": "x"}, 2]


def test_time_and_chance_are_the_same_in_each_run() -> None:
    script = (
        "import random, time, datetime\ncall(a=random.random(), b=time.time(), c=str(datetime.datetime.now()), "
        "d=[*{'x', 'y', 'z'}])"
    )

    assert run_to_next_call(script) == run_to_next_call(script)


def test_a_refused_call_raises_an_error_that_the_script_can_handle() -> None:
    script = "try:\n    pay()\nexcept RuntimeError as error:\n    reason = str(error)\nreason"
    refused = CompletedScriptCall(call=ScriptToolCall(tool="pay", args={}), refusal="the card was declined")

    assert run_to_next_call(script, [refused]).output == "the card was declined"


def test_a_script_that_makes_another_call_than_before_ends() -> None:
    earlier = CompletedScriptCall(call=ScriptToolCall(tool="reserve", args={}), result=1)

    assert run_to_next_call("pay()", [earlier]).error == "it called pay where it had called reserve before"


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("while True: pass", "TimeoutError"),
        ("def f(): return f()\nf()", "RecursionError"),
        ("x = 'a' * 10**9", "MemoryError"),
        ("x =", "Expected an expression"),
        ("open('/etc/passwd').read()", "PermissionError"),
        ("import subprocess", "ModuleNotFoundError"),
        ("import os\nos.environ", "not supported"),
    ],
)
def test_a_script_is_limited_and_reaches_nothing_outside(script: str, error: str) -> None:
    assert error in str(run_to_next_call(script).error)


@pytest.mark.parametrize("use", ["x", "pay(amount=x)", "try:\n    pay(amount=x)\nexcept Exception:\n    pass"])
@pytest.mark.parametrize(
    ("value", "error"),
    [
        ("x = ['a' * 100_000] * 10_000", "larger than"),
        ("x = [b'a' * 100_000] * 10_000", "larger than"),
        ("x = ['a' * 1_000]\nfor _ in range(50): x = {1: x, 2: (x,)}", "larger than"),
        ("x = ['a' * 1_000]\nfor _ in range(50): x = [x, x]", "larger than"),
        ("x = []\nfor _ in range(100_000): x = [x]", "deeper than"),
        ("x = 1 << 1_000_000", "an integer has more than"),
        ("x = [ValueError('a' * 100_000)] * 10_000", "larger than"),
        ("class A: pass\nx = A()\nx.texts = ['a' * 100_000] * 10_000", "larger than"),
        ("import collections\nx = [collections.namedtuple('P', 'a' * 100_000)(1)] * 10_000", "larger than"),
    ],
)
def test_a_value_is_measured_before_it_is_expanded(value: str, error: str, use: str) -> None:
    assert error in run_to_next_call(f"{value}\n{use}").error


def test_a_large_value_within_the_limit_is_returned() -> None:
    assert run_to_next_call("['a' * 1_000] * 200").output == ["a" * 1_000] * 200


def test_the_arguments_of_all_calls_are_limited_together() -> None:
    earlier = CompletedScriptCall(call=ScriptToolCall(tool="note", args={"text": "a" * 500_000}))

    assert "larger than" in run_to_next_call("while True: note(text='a' * 500_000)", [earlier]).error


@pytest.mark.parametrize("script", ["raise ValueError('a' * 10**6)", "{}['a' * 10**6]", "print('a' * 10**6)"])
def test_errors_and_printed_output_are_short(script: str) -> None:
    progress = run_to_next_call(script)

    assert 0 < len(progress.error) < 1_100
    assert len(progress.printed) <= MAX_PRINTED
