"""The providers' state, as the user's function returns it, and the differences between two readings of it."""

import asyncio
import inspect
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterator
from functools import cached_property
from typing import cast

from pydantic import JsonValue
from pydantic_core import to_jsonable_python

from countermand.agents.langgraph.transaction.run_recorder import for_recording
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked
from countermand.saga.model.types import JsonObject

_UNIX_TIME = 1e9
"""From here on a number may be a timestamp, whose change differs in each run."""


class ProviderState:
    """One reading of the state. The order of a list's items does not matter."""

    def __init__(self, value: object) -> None:
        self.value: JsonValue = to_jsonable_python(value, fallback=_fields_of, bytes_mode="base64")

    @cached_property
    def leaves(self) -> JsonObject:
        """The values by their paths. A list's items are counted.

        ``{"seats": 9, "rows": ["a", "a"]}`` has the leaves ``{"seats": 9, 'the count of rows "a"': 2}``.
        """
        return dict(_leaves(self.value, ""))

    def differing(self, other: ProviderState) -> set[str]:
        """Return the paths whose values differ. A missing path differs from any value, including None."""
        missing = object()
        paths = self.leaves.keys() | other.leaves.keys()
        return {path for path in paths if self.leaves.get(path, missing) != other.leaves.get(path, missing)}

    def describe(self, paths: Collection[str]) -> list[str]:
        """Return one masked line for each of these paths that exists, such as ``seats: 98``."""
        return [masked(f"{path}: {_as_text(self.leaves[path])}") for path in sorted(self.leaves.keys() & paths)]


def changes_between(before: JsonValue, after: JsonValue, path: str = "state") -> Iterator[str]:
    """Describe what has changed, in lines that don't depend on the rest of the state.

    From ``{"seats": 9, "rows": {}}`` to ``{"seats": 8, "rows": {"41": "flight"}}``, the lines are::

        state.seats: changed by -1
        state.rows: added="flight", key=41
    """
    if before == after:
        return
    match before, after:
        case dict(), dict():
            for key in before | after:
                if key not in before:
                    yield f"{path}: added={_as_text(after[key])}, key={key}"
                elif key not in after:
                    yield f"{path}: removed={_as_text(before[key])}, key={key}"
                else:
                    yield from changes_between(before[key], after[key], f"{path}.{key}")
        case list(), list():
            old = Counter(map(_as_text, before))
            new = Counter(map(_as_text, after))
            yield from (f"{path}: removed={item}" for item in (old - new).elements())
            yield from (f"{path}: added={item}" for item in (new - old).elements())
        case int() | float(), int() | float() if not isinstance(after, bool) and after < _UNIX_TIME:
            yield f"{path}: changed by {round(after - before, 6)}"
        case _:
            yield f"{path}: {_as_text(after)}"


def recorded_changes(before: ProviderState, after: ProviderState) -> tuple[str, ...]:
    """The lines of ``changes_between`` two readings, without secrets."""
    old = without_shared_parts(before.value, after.value)
    new = without_shared_parts(after.value, before.value)
    return tuple(changes_between(for_recording(old), for_recording(new)))


def overwritten_fields(before: ProviderState, after: ProviderState) -> JsonObject | None:
    """The new values, if two readings differ only in plain fields that one object had already. Secrets are masked."""
    old = before.value
    new = after.value
    while True:
        match old, new:
            case list(), list():
                removed = [item for item in old if item not in new]
                added = [item for item in new if item not in old]
                if not len(removed) == len(added) == 1:
                    return None
                old, new = removed[0], added[0]
            case dict(), dict() if old.keys() == new.keys() and old != new:
                changed = {name: value for name, value in new.items() if value != old[name]}
                if not any(isinstance(value, dict | list) for value in changed.values()):
                    return cast("JsonObject", for_recording(changed))
                name, *others = changed
                if others:
                    return None
                old, new = old[name], new[name]
            case _:
                return None


def without_shared_parts(value: JsonValue, other: JsonValue) -> JsonValue:
    """Return a state without the rows that another state has too, since masking thousands would take seconds.

    A changed row keeps its plain fields: in ``{"name": "DB_PASSWORD", "value": ...}``, one reveals the other's secret.
    """
    if not (isinstance(value, dict) and isinstance(other, dict)):
        return value
    shared = {key for key, part in value.items() if isinstance(part, dict | list) and part == other.get(key)}
    return {key: without_shared_parts(part, other.get(key)) for key, part in value.items() if key not in shared}


def state_reader(state: Callable[[], object]) -> Callable[[], Coroutine[None, None, ProviderState]]:
    """Make the user's state function callable from a worker. It runs on this loop, which may own its connections."""
    loop = asyncio.get_running_loop()

    async def read() -> ProviderState:
        try:
            reading = asyncio.run_coroutine_threadsafe(result_of(state), loop)
            return ProviderState(await asyncio.wrap_future(reading))
        except Exception as error:
            raise CountermandError(
                f"the state function (state= or --state) raised {type(error).__name__}: {as_one_line(error)}"
            ) from error

    return read


async def run_stage(stage: Callable[[], object] | None) -> None:
    """Call the user's stage function, if there is one. An error names it, and so does not pass for ours."""
    try:
        await result_of(stage)
    except Exception as error:
        raise CountermandError(
            f"the stage function (stage= or --stage) raised {type(error).__name__}: {as_one_line(error)}"
        ) from error


async def result_of(function: Callable[[], object] | None) -> object:
    """Call a sync or async function, if there is one."""
    result = function() if function else None
    # A loop, since ``asyncio.to_thread`` of an async function returns another awaitable.
    while inspect.isawaitable(result):
        result = await cast("Awaitable[object]", result)
    return result


def _fields_of(value: object) -> object:
    """Return an object's public attributes, or else its ``str``, which may show only its address."""
    fields: dict[str, object] = getattr(value, "__dict__", {})
    return {name: inner for name, inner in fields.items() if not name.startswith("_")} or str(value)


def _leaves(value: JsonValue, path: str) -> Iterator[tuple[str, JsonValue]]:
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _leaves(inner, f"{path} {name}")
    elif isinstance(value, list):
        for item, count in Counter(map(_as_text, value)).items():
            yield f"the count of{path} {item}", count
    else:
        yield path.strip() or "the state", value


def _as_text(value: JsonValue) -> str:
    return json.dumps(value, ensure_ascii=False, sort_keys=True)
