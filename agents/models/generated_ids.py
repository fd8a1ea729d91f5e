"""Finds the ids, addresses and times that tools generate in every run, so that a cassette can ignore them."""

import re
from collections.abc import Mapping, Sequence

from pydantic import JsonValue

from countermand.saga.model.ijson import map_texts
from countermand.saga.model.types import JsonObject

_TOKEN = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9_:/.+-]*[A-Za-z0-9])?")
_NUMBER = re.compile(r"\d+(\.\d+)?")
_MIN_LENGTH = 8
"""Shorter tokens are treated as words."""


def find_generated_ids(messages: Sequence[JsonObject]) -> dict[str, str]:
    """The generated ids, addresses and times in tool results, each with a name by its position, equal in every run.

    Anything that the instructions or the user mentioned is not generated. The names are part of cassettes' digests.
    """
    mentioned = {token for message in messages if message["type"] in {"system", "human"} for token in _tokens(message)}
    names: dict[str, str] = {}
    for message in messages:
        for token in _tokens(message) if message["type"] == "tool" else ():
            if token not in mentioned and _looks_generated(token):
                names.setdefault(token, f"<minted {len(names) + 1}>")
    return names


def replace_ids(value: JsonValue, names: Mapping[str, str]) -> JsonValue:
    """Replace ids by their names, anywhere in a value."""
    return map_texts(value, lambda text: _TOKEN.sub(lambda token: names.get(token[0], token[0]), text))


def _tokens(message: JsonObject) -> list[str]:
    return _TOKEN.findall(str(message.get("content", "")))


def _looks_generated(token: str) -> bool:
    return len(token) >= _MIN_LENGTH and bool(re.search(r"\d", token)) and not _NUMBER.fullmatch(token)
