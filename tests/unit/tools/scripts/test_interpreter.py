"""The interpreter repeats a script exactly, and gives it nothing but its answers."""

import pytest

from countermand.saga.model.activity_inputs import AnsweredCall, HostCall, ScriptProgress
from countermand.tools.scripts.interpreter import run_to_next_call


def test_a_script_pauses_at_each_call_and_continues_with_the_answers() -> None:
    script = "a = first(n=1)\nprint(a)\nb = second(of=a)\n[a, b]"
    first, second = HostCall(tool="first", args={"n": 1}), HostCall(tool="second", args={"of": {"id": "x"}})
    answered = [AnsweredCall(call=first, result={"id": "x"}), AnsweredCall(call=second, result=2)]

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
    refused = AnsweredCall(call=HostCall(tool="pay", args={}), refusal="the card was declined")

    assert run_to_next_call(script, [refused]).output == "the card was declined"


def test_a_script_that_makes_another_call_than_before_ends() -> None:
    earlier = AnsweredCall(call=HostCall(tool="reserve", args={}), result=1)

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
