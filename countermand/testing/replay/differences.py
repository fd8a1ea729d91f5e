"""Differences between two JSON values."""

from collections.abc import Iterator

from pydantic import JsonValue


def differences(old: JsonValue, new: JsonValue, path: str = "") -> Iterator[tuple[str, JsonValue, JsonValue]]:
    """Yield the path and both values of each difference."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted({*old, *new}):
            yield from differences(old.get(name), new.get(name), f"{path}.{name}" if path else name)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, (before, after) in enumerate(zip(old, new, strict=True)):
            # A command with a single argument needs no index.
            here = f"{path}[{index}]" if path or len(old) > 1 else ""
            yield from differences(before, after, here)
    elif old != new:
        yield path or "the value", old, new
