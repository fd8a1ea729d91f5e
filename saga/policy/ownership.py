"""Ownership: a call may only use ids that a tool returned in the same session, or that the application confirms.

An id is no proof of a right: a model can guess another user's payment id, or read it in an e-mail. The kind of
thing that a field names follows from the field's name (``payment_id``, ``loadBalancerIds``), or from what the tool
declares (``argument_ids``, ``result_ids``).
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache

from pydantic import BaseModel, JsonValue

from countermand.saga.model.id_fields import kind_of
from countermand.saga.model.tool import AnyTool

MAX_ID = 100
"""The length of the longest id that a session keeps: its state has to fit into a payload."""


def owned_ids(tool: AnyTool, result: JsonValue) -> list[str]:
    """The ids that a call's result returned, as ``kind/id``."""
    returned = _ids_in(result, kinds_in(tool.result, tool.result_ids), returned=True)
    return [f"{kind}/{id_}" for _, kind, id_ in returned if len(id_) <= MAX_ID]


def used_ids(tool: AnyTool, args: JsonValue) -> list[str]:
    """The ids in a call's arguments, as ``kind/id``."""
    return [f"{kind}/{id_}" for _, kind, id_ in id_fields(tool, args)]


def id_fields(tool: AnyTool, args: JsonValue) -> Iterator[tuple[str, str, str]]:
    """Each id in a call's arguments: its field, its kind and itself."""
    return _ids_in(args, kinds_in(tool.args, tool.argument_ids))


def foreign_id(tool: AnyTool, args: JsonValue, owned: Collection[str], tools: Collection[AnyTool]) -> str | None:
    """The first id in a call's arguments that must be in ``owned`` and is not, with its field; or None."""
    for field, kind, id_ in id_fields(tool, args):
        if kind not in tool.owner_kinds and f"{kind}/{id_}" not in owned and _is_checked(tool, kind, tools):
            return f"{field} {id_[:MAX_ID]!r}"
    return None


def needed_by_owns(tool: AnyTool, owned: Iterable[str]) -> list[str]:
    """The ids of a session that the tool's ``owns`` asks for."""
    kinds = {kind for needed in tool.owner_kinds.values() for kind in needed}
    return [id_ for id_ in owned if id_.partition("/")[0] in kinds]


def unchecked_ids(tool: AnyTool, tools: Collection[AnyTool]) -> list[str]:
    """The arguments that are named like ids, but in which any id passes."""
    named = kinds_in(tool.args, tool.argument_ids)
    return sorted(field for field, kind in named.items() if kind and not _is_checked(tool, kind, tools))


def _is_checked(tool: AnyTool, kind: str, tools: Iterable[AnyTool]) -> bool:
    """A declared id always is. Of the others, a kind that none of the ``tools`` returns can only come from the user."""
    returned = (kinds_in(other.result, other.result_ids).values() for other in tools)
    return kind in tool.argument_ids.values() or any(kind in kinds for kinds in returned)


def _ids_in(
    value: JsonValue, declared: Mapping[str, str | None], *, returned: bool = False
) -> Iterator[tuple[str, str, str]]:
    """Every id in a JSON value at any depth: its field, its kind and itself.

    An id's field can hold objects. Of one that was ``returned``, only its ``id`` is an id, if it has one. In
    arguments, a mapping's keys are ids too, as in ``{old_id: new_id}``: unlike names of fields, the caller chose them.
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
                yield from ((field, kind, id_) for id_ in _leaves(inner, declared, returned=returned))


def _leaves(value: JsonValue, fields: Collection[str], *, returned: bool) -> Iterator[str]:
    match value:
        case list():
            yield from (leaf for item in value for leaf in _leaves(item, fields, returned=returned))
        case dict():
            yield from (key for key in value if not returned and key != "id" and key not in fields)
            ids = [value["id"]] if returned and "id" in value else value.values()
            yield from (leaf for inner in ids for leaf in _leaves(inner, fields, returned=returned))
        case None:
            pass
        case _:
            yield str(value)


def kinds_in(model: type[BaseModel], declared: Mapping[str, str | None]) -> dict[str, str | None]:
    """What each field names, by its declaration, its name or its alias."""
    kinds = dict(declared)
    for name, alias in fields_of(model):
        kinds[name] = kinds.get(name) or declared.get(name, declared.get(alias, kind_of(name) or kind_of(alias)))
    return kinds


@lru_cache(maxsize=1_024)
def fields_of(model: type[BaseModel]) -> tuple[tuple[str, str], ...]:
    """The name and alias of a model's fields at any depth. Cached, because creating a schema takes a millisecond."""
    names, aliases = (model.model_json_schema(by_alias=by_alias) for by_alias in (False, True))
    return tuple(zip(field_names(names), field_names(aliases), strict=False))


def field_names(schema: JsonValue) -> Iterator[str]:
    """The names of a JSON schema's properties, at any depth."""
    if isinstance(schema, list):
        yield from (name for part in schema for name in field_names(part))
    elif isinstance(schema, dict):
        fields = schema.get("properties")
        yield from fields if isinstance(fields, dict) else ()
        yield from (name for part in schema.values() for name in field_names(part))
