"""Recognizes idempotency keys in tool arguments: the key comes from the saga step, never from a model."""

from pydantic import JsonValue

KEY, ORIGINAL_KEY = "idempotency_key", "original_key"
"""Fields that Countermand fills: the key of the call itself, and the key of the call that a compensation undoes."""


def is_key(name: str) -> bool:
    """Whether a field holds an idempotency key: ``idempotencyKey``, ``Idempotency-Key``, ``IDEMPOTENCY_KEY``."""
    return _normalized(name) in {"idempotencykey", "xidempotencykey"}


def is_original_key(name: str) -> bool:
    """Whether a field of a compensation holds the key of the call it undoes, in any naming style."""
    return _normalized(name) == "originalkey"


def find_idempotency_key(args: JsonValue) -> str | None:
    """The path of the first idempotency key in a call's arguments, at any depth, or None."""
    todo: list[tuple[str, JsonValue]] = [("", args)]
    while todo:
        path, value = todo.pop()
        if isinstance(value, list):
            todo += [(f"{path}.{index}", item) for index, item in enumerate(value)]
        elif isinstance(value, dict):
            for name, item in value.items():
                if is_key(name):
                    return f"{path}.{name}".removeprefix(".")
                todo.append((f"{path}.{name}", item))
    return None


def _normalized(name: str) -> str:
    return "".join(filter(str.isalnum, name)).lower()
