"""The data in the result of an MCP tool, which is what a declaration's functions and ``call_tool`` see.

An adapter returns a pair: the blocks for the model, and an artifact with the result's ``structuredContent``::

    the server's tool returns    blocks                        structuredContent               data
    {"id": 7}                    '{"id": 7}'                   {"id": 7}                       {"id": 7}
    a sentence and a verdict     "Sorry, that is sold out."    {"success": false}              {"success": False}
    [{"id": 7}, {"id": 8}]       '{"id": 7}', '{"id": 8}'      {"result": [...]}, or none      [{"id": 7}, {"id": 8}]
    "Booked"                     "Booked"                      {"result": "Booked"}, or none   "Booked"
"""

import json
from contextlib import suppress
from typing import cast

from pydantic import JsonValue

from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.types import JsonObject

STRUCTURED = "structured_content"


def data_in(result: object) -> object:
    """The data in an adapter's pair; None if it has no content. Any other value is data already, as a probe's is."""
    pair = cast("tuple[object, ...]", result) if type(result) is tuple else ()
    match pair:
        case (content, {"structured_content": object()} as artifact):
            return _unwrapped(cast("JsonObject", artifact)[STRUCTURED], content)
        case (content, None):
            return _parsed(content)
        case _:
            return cast("object", result)


def recorded_data(record: JsonObject) -> JsonObject:
    """The fields of the data in a recorded pair, whose blocks may word the same data differently. Else the record."""
    match record.get("result"):
        case [content, None | {"structured_content": _} as artifact] if EXACT_VALUE in record:
            data = cast("JsonValue", data_in((content, artifact)))
            return data if isinstance(data, dict) else {"result": data}
        case _:
            return record


def _unwrapped(structured: JsonValue, content: object) -> object:
    """The servers' SDKs wrap what is no JSON object. The blocks show whether the tool itself has returned that form."""
    if isinstance(structured, dict) and structured.keys() == {"result"} and _parsed(content) != structured:
        return structured["result"]
    return structured


def _parsed(content: object) -> object:
    """The value of the one block, or the values of several."""
    blocks = cast("list[object]", content) if isinstance(content, list) else [content]
    values = [*map(_value_of, blocks)]
    if len(values) > 1:
        return values
    return values[0] if values else None


def _value_of(block: object) -> object:
    match block:
        case str(text) | {"type": "text", "text": str(text)}:
            with suppress(ValueError, RecursionError):
                return json.loads(text)
            return text
        case _:
            return block
