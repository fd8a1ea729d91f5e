"""Ownership: an agent may only use ids that a tool returned in the same conversation.

An id is no proof of a right: a model can guess another customer's payment id, or read it in an e-mail. The kind of
thing that a field names follows from the field's name (``payment_id``, ``loadBalancerIds``), or from what the tool
declares (``argument_ids``, ``result_ids``).
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache, lru_cache
from typing import Annotated

from langchain_core.messages import AnyMessage, ToolMessage
from pydantic import BaseModel, Field, JsonValue, TypeAdapter

from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool

MAX_OWNED = 1_000
MAX_ID = 100
"""The newest ids that a conversation keeps, and their maximum length: its state has to fit into a payload."""

OwnedIds = Annotated[tuple[str, ...], Field(exclude_if=lambda owned: not owned)]
"""The ids that tools returned in a conversation, as ``kind/id``; not serialised if empty, as in older histories."""

_ID_FIELD = re.compile(r"(?P<kind>\w+?)_ids?")
_CAMEL = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")
_SCHEMA: TypeAdapter[JsonValue] = TypeAdapter(JsonValue)


@lru_cache(maxsize=4_096)
def kind_of(field: str) -> str | None:
    """The kind of thing that a field with this name refers to, or None if it is not named like an id.

    Cached, because each call of an agent is compared with the fields of all tools.
    """
    match = _ID_FIELD.fullmatch(_CAMEL.sub("_", field).replace("-", "_").lower())
    return match["kind"] if match else None


def owned_ids(tool: AnyTool, result: JsonValue) -> list[str]:
    """The ids that a call's result returned, as ``kind/id``."""
    found = _ids_in(result, tool.result_ids, returned=True)
    return [f"{kind}/{one}" for _, kind, one in found if len(one) <= MAX_ID]


def ids_in_conversation(messages: Iterable[AnyMessage]) -> OwnedIds:
    """The ids in the results of a conversation, for one that began before its ids were kept."""
    found: list[str] = []
    for message in messages:
        if not isinstance(message, ToolMessage) or message.status == "error":
            continue
        if tool := served_tools().get(message.name or ""):
            # A long result was truncated, and may not be JSON.
            with suppress(ValueError):
                found += owned_ids(tool, json.loads(message.text))
    return tuple(dict.fromkeys(found))[-MAX_OWNED:]


def foreign_id(tool: AnyTool, args: JsonValue, owned: Iterable[str], tools: Iterable[AnyTool]) -> str | None:
    """The first id in a call's arguments that is not in ``owned``, with its field; None if there is none.

    Ids of a kind that none of the loaded ``tools`` returns can only come from the customer, and are not checked.
    """
    known = frozenset(owned)
    kinds = {kind for one in tools for kind in _returned_kinds(one)}
    for field, kind, one in _ids_in(args, tool.argument_ids):
        if kind in kinds and f"{kind}/{one}" not in known:
            return f"{field} {one[:MAX_ID]!r}"
    return None


def unchecked_ids(tool: AnyTool, tools: Iterable[AnyTool]) -> list[str]:
    """The arguments in which agents may pass any id, because none of the loaded ``tools`` returns ids of that kind."""
    kinds = {kind for one in tools for kind in _returned_kinds(one)}
    named = {field: tool.argument_ids.get(field, kind_of(field)) for field in _fields(tool.args)}
    return sorted(field for field, kind in named.items() if kind is not None and kind not in kinds)


def _ids_in(
    value: JsonValue, declared: Mapping[str, str | None], *, returned: bool = False
) -> Iterator[tuple[str, str, str]]:
    """Every id in a JSON value at any depth: its field, its kind and itself.

    An id's field can hold objects. Of one that was ``returned``, only its ``id`` is an id, if it has one.
    """
    if isinstance(value, list):
        for item in value:
            yield from _ids_in(item, declared, returned=returned)
    elif isinstance(value, dict):
        for field, inner in value.items():
            kind = declared.get(field, kind_of(field))
            if kind is None:
                yield from _ids_in(inner, declared, returned=returned)
            else:
                yield from ((field, kind, one) for one in _leaves(inner, returned=returned))


def _leaves(value: JsonValue, *, returned: bool) -> Iterator[str]:
    match value:
        case list():
            yield from (leaf for item in value for leaf in _leaves(item, returned=returned))
        case dict():
            ids = [value["id"]] if returned and "id" in value else value.values()
            yield from (leaf for inner in ids for leaf in _leaves(inner, returned=returned))
        case None:
            pass
        case _:
            yield str(value)


def _returned_kinds(tool: AnyTool) -> set[str]:
    fields = _fields(tool.result)
    return {kind for field in fields if (kind := tool.result_ids.get(field, kind_of(field))) is not None}


@cache
def _fields(model: type[BaseModel]) -> frozenset[str]:
    """The names of a model's fields at any depth. Cached, because creating a schema takes a millisecond."""
    return frozenset(_properties(_SCHEMA.validate_python(model.model_json_schema())))


def _properties(schema: JsonValue) -> Iterator[str]:
    if isinstance(schema, list):
        yield from (name for part in schema for name in _properties(part))
    elif isinstance(schema, dict):
        fields = schema.get("properties")
        yield from fields if isinstance(fields, dict) else ()
        yield from (name for part in schema.values() for name in _properties(part))
