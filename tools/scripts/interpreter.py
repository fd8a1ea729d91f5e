"""Runs a model's script up to its next tool call.

The interpreter's state is not kept between calls: the script runs again from its beginning, with the recorded results.
A saved state would be larger than most scripts, and another version of the interpreter could not read it, while a
script needs a millisecond. So that it always makes the same calls, its clock stands still and its random numbers have a
fixed seed.

A script with two calls, ``order = find_order(id=7)`` and ``refund(payment=order["payment"])``, runs three times. The
first run stops at ``find_order``. The second gets that call's result, and stops at ``refund``. The third ends.
"""

import json
from collections.abc import Sequence
from datetime import UTC, datetime

from pydantic import JsonValue, TypeAdapter
from pydantic_monty import (
    CollectString,
    FunctionSnapshot,
    Monty,
    MontyComplete,
    MontyCrashedError,
    MontyError,
    MontyRuntimeError,
    MontySession,
    NameLookupSnapshot,
    OSPolicy,
    ResourceLimits,
)

from countermand.saga.model.sizes import MAX_BYTES, SINGLE_VALUE_BYTES, TEXT_BYTES
from countermand.saga.model.types import JSON_OBJECT
from countermand.tools.scripts.progress import MAX_CALLS, CompletedScriptCall, ScriptProgress, ScriptToolCall
from countermand.tools.scripts.values import ByteBudget, ValueTooLarge

MAX_PRINTED = 10_000
"""Bytes that a script may print."""

LIMITS: ResourceLimits = {
    "max_turn_duration_secs": 2.0,
    "max_memory": 64_000_000,
    "max_recursion_depth": 200,
    "max_suspensions": 10 * MAX_CALLS,
}
"""The interpreter's limits, such as its memory and the time between two tool calls."""

_DETERMINISTIC_OS: OSPolicy = {
    "datetime": datetime(2000, 1, 1, tzinfo=UTC),
    "sleep": "zero",
    "random_start": {"seed": 0},
}

_KILLED_AFTER = 10.0
"""Seconds after which the interpreter's process is killed if it does not observe its own limits."""

_JSON: TypeAdapter[JsonValue] = TypeAdapter(JsonValue)


def run_to_next_call(script: str, answered: Sequence[CompletedScriptCall] = ()) -> ScriptProgress:
    """Run a script from its beginning, give it the results of its earlier calls, and stop at its next call.

    Blocks for some milliseconds, and for some seconds if the script exceeds its limits.
    """
    with (
        Monty(max_processes=1, request_timeout=_KILLED_AFTER) as pool,
        pool.checkout(script_name="script", limits=LIMITS, os_policy=_DETERMINISTIC_OS) as session,
    ):
        try:
            return _run(session, script, answered)
        except MontyRuntimeError as error:
            lines = [frame.line for frame in error.traceback()]
            location = f"line {lines[-1]}: " if lines else ""
            return _failed(location + error.display("type-msg"))
        except MontyCrashedError:
            return ScriptProgress(error="the interpreter crashed, or did not stop in time")
        except (MontyError, ValueTooLarge) as error:
            return _failed(str(error))


def _failed(error: str) -> ScriptProgress:
    """The outcome of a script that has failed. The script controls the error's text, so a long text is cut."""
    if len(error) > TEXT_BYTES:
        error = f"{error[:TEXT_BYTES]} …"
    return ScriptProgress(error=error)


def _run(session: MontySession, script: str, answered: Sequence[CompletedScriptCall]) -> ScriptProgress:
    """Resume the interpreter each time it stops, until the script ends or makes a call that has no result yet."""
    printed = CollectString(max_bytes=MAX_PRINTED)
    state = session.feed_start(script, print_callback=printed)
    answers = iter(answered)
    # The arguments of all calls share a limit, because all earlier calls stay in memory for the next run.
    arguments_budget = ByteBudget("the arguments of its calls", SINGLE_VALUE_BYTES)

    while True:
        match state:
            case MontyComplete():
                output = state.output
                ByteBudget("the value of its last line", MAX_BYTES).spend(output)
                return ScriptProgress(output=_as_json(output), printed=printed.output)
            case NameLookupSnapshot():
                # The script reads a name that it has not defined. We supply no value, so it gets a NameError.
                state = state.resume()
            case FunctionSnapshot(is_os_function=True):
                # The script asks for the operating system, as for a file. It gets an error.
                state = state.resume_not_handled()
            case FunctionSnapshot():
                # The script calls a function that it has not defined, which is taken as a tool.
                arguments_budget.spend(state.function_name)
                arguments_budget.spend(state.kwargs)
                try:
                    call = _host_call(state)
                except TypeError as error:
                    state = state.resume({"exception": error})
                    continue

                answer = next(answers, None)
                if answer is None:
                    return ScriptProgress(call=call, printed=printed.output)
                if answer.call != call:
                    # This run has taken another path than the earlier ones, so their results do not apply.
                    return ScriptProgress(error=f"it called {call.tool} where it had called {answer.call.tool} before")
                if answer.refusal:
                    state = state.resume({"exception": RuntimeError(answer.refusal)})
                else:
                    state = state.resume({"return_value": answer.result})
            case _:
                return ScriptProgress(error="it awaits something: tools are called without 'await'")


def _host_call(state: FunctionSnapshot) -> ScriptToolCall:
    """Convert a script's call to a tool call. Raises ``TypeError`` unless it has only JSON keyword arguments."""
    name = str(state.function_name)
    if state.args:
        raise TypeError(f"{name}() takes keyword arguments only")
    try:
        arguments = JSON_OBJECT.validate_json(json.dumps(state.kwargs, allow_nan=False))
        return ScriptToolCall(tool=name, args=arguments)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{name}(): its arguments must have a JSON form") from error


def _as_json(value: object) -> JsonValue:
    """A script's value as JSON; as text if it has no such form."""
    try:
        return _JSON.validate_json(json.dumps(value, allow_nan=False))
    except TypeError, ValueError:
        return repr(value)
