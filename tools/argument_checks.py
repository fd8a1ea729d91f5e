"""Checks the options that name arguments of their tool, as in ``locks="seat:{args.seat}"`` or ``sensitive=["to"]``.

A misspelled name would silently switch a protection off. So every name is checked when the tool is declared.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import is_dataclass, replace
from datetime import datetime, time
from decimal import Decimal
from typing import Any

from pydantic import AwareDatetime, BaseModel, FutureDatetime, PastDatetime, RootModel
from typing_extensions import is_typeddict

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.lock_names import FIELD, arguments_in
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, JsonObject
from countermand.saga.policy.ownership import fields_of
from countermand.tools.call import defaults_of
from countermand.tools.options import ToolOptions
from countermand.tools.type_hints import hints_in

_ADVISE_TEMPLATE = 'name its values as in "order:{args.order_id}" or "cart:{principal.user}"'

_OF_RESULT = "result."


def check_named_arguments(tool: ToolSpec, alternatives: Collection[str]) -> None:
    """Raise ``ToolDeclarationError`` if an option names an argument that the tool lacks, or that can't serve it."""
    arguments = defaults_of(tool.args).keys()
    for option, named in (("alternatives", alternatives), ("purchase", [tool.purchase] if tool.purchase else [])):
        if unknown := set(named) - arguments:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: {option} names {min(unknown)!r}, which is not one of its arguments: "
                f"choose from {', '.join(arguments)}"
            )

    for template in tool.locks:
        _check_template(tool, "locks", template)
    if tool.once_per:
        _check_template(tool, "once_per", tool.once_per)
        if not FIELD.search(tool.once_per):
            # All calls would be the same action.
            raise ToolDeclarationError(f"tool {tool.name!r}: once_per is {tool.once_per!r}: {_ADVISE_TEMPLATE}")
        for argument in arguments_in(tool.once_per):
            _check_identifies_action(tool, argument)


def with_template_values(tool: ToolSpec) -> ToolSpec:
    """Let a call that omits an argument name the same object as one that passes its default.

    A key of a dict has no default, and may be misspelled. So each call has to show that it exists.
    """
    keys = [path for path in arguments_in(" ".join(tool.locks)) if not _is_in_schema(tool, path.split("."))]
    paths = arguments_in(" ".join([*tool.locks, tool.once_per]))
    named = {path.partition(".")[0] for path in paths}
    defaults = {name: value for name, value in defaults_of(tool.args).items() if name in named and value is not None}
    return replace(tool, template_defaults=defaults, lock_keys=tuple(keys))


def _is_in_schema(tool: ToolSpec, path: Sequence[str]) -> bool:
    """Whether a tool's schema has all the fields in a path to a part of an argument."""
    return {name for name, _alias in fields_of(tool.args)}.issuperset(path[1:])


def _may_have_any_key(tool: ToolSpec, argument: str) -> bool:
    """Whether an argument may be, or hold, an object whose keys its schema does not list."""
    root = tool.args.model_json_schema(by_alias=False)
    todo: list[Any] = [root.get("properties", {}).get(argument, False)]
    definitions: dict[str, Any] = {**root.get("$defs", {})}
    while todo:
        schema = todo.pop()
        if isinstance(schema, bool):
            continue
        if "properties" not in schema and schema.get("type") == "object":
            return True
        # Removing a definition ends the search in a recursive model.
        todo.append(definitions.pop(schema.get("$ref", "").rpartition("/")[2], False))
        todo += [*schema.get("anyOf", ()), *schema.get("properties", {}).values()]
        if isinstance(schema.get("items"), dict):
            todo.append(schema["items"])
    return False


def _check_template(tool: ToolSpec, option: str, template: str) -> None:
    """Check the template that names the object of a call, such as ``cart:{principal.user}:{args.items.sku}``."""
    subject = f"tool {tool.name!r}: {option} has {template!r}"
    at_any_depth = {name for name, _alias in fields_of(tool.args)}
    # A schema that only combines others, as with ``anyOf``, has no properties at its top level.
    arguments = defaults_of(tool.args) or at_any_depth

    for path in FIELD.findall(template):
        match path.split("."):
            case ["principal", "user" | "tenant"]:
                pass
            case ["args", argument, *nested]:
                if argument not in arguments or not (
                    at_any_depth.issuperset(nested) or _may_have_any_key(tool, argument)
                ):
                    raise ToolDeclarationError(f"{subject}, but {path!r} is not one of its arguments")
                field = tool.args.model_fields.get(argument)
                if field and not nested and _holds_records(field.annotation):
                    # A JSON object stands for its keys, which are the same in every call.
                    raise ToolDeclarationError(f"{subject}, but {path!r} has fields: name one, as in {path}.id")
            case _:
                raise ToolDeclarationError(f"{subject}: {_ADVISE_TEMPLATE}")

    fixed_text = FIELD.sub("", template)
    if "{" in fixed_text or "}" in fixed_text:
        raise ToolDeclarationError(f"{subject}, which has an unmatched brace")


def _holds_records(hint: object) -> bool:
    """Whether a type is a model, a dataclass or a TypedDict, or a list or union of them.

    A dict of them does not count, because its own keys name the locks.
    """
    return any(map(_is_record, hints_in(hint, not_within=(dict, Mapping))))


def _is_record(hint: object) -> bool:
    if is_dataclass(hint) or is_typeddict(hint):
        return True
    return isinstance(hint, type) and issubclass(hint, BaseModel) and not issubclass(hint, RootModel)


def _check_identifies_action(tool: ToolSpec, argument: str) -> None:
    """Reject an argument of ``once_per`` if two calls could record the same value differently.

    Calls are compared by their recorded JSON. The second call would pass for another action, and take effect too.
    """
    subject = f"tool {tool.name!r}: once_per names {argument!r}"
    root = tool.args.model_json_schema(by_alias=False)
    schemas: dict[str, Any] = root.get("properties", {})
    if argument not in schemas:
        raise ToolDeclarationError(f"{subject}, which is not one of its arguments")

    # JSON Schema also allows ``true`` in place of an object.
    schema: JsonObject = schemas[argument] if isinstance(schemas[argument], dict) else {}
    if _may_be_collection(schema, root.get("$defs", {})):
        raise ToolDeclarationError(f"{subject}, which is not a single value")

    field = tool.args.model_fields.get(argument)
    if field is not None and _has_many_spellings(field.annotation):
        raise ToolDeclarationError(
            f"{subject}, whose equal values can be written differently, such as 10.5 and 10.50: use an id, a date, or "
            "an integer of minor units"
        )


def _may_be_collection(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> bool:
    """Whether a schema allows a list or an object, also as a model or an optional one."""
    branches = [schema, *schema.get("anyOf", ())]
    resolved = [definitions.get(branch.get("$ref", "").rpartition("/")[2], branch) for branch in branches]
    return any(branch.get("type") in ("array", "object") for branch in resolved)


def _has_many_spellings(hint: object) -> bool:
    """Whether equal values of a type can differ in JSON, by trailing zeros or by their time zones."""
    kinds = (Decimal, datetime, time, AwareDatetime, FutureDatetime, PastDatetime)
    return any(part in kinds for part in hints_in(hint))


# Ids and untrusted text.


def with_trust(tool: ToolSpec, options: ToolOptions) -> ToolSpec:
    """Apply the options ``ids``, ``trusted_output`` and ``sensitive``. Raises ``ToolDeclarationError``."""
    declared = options.get("trusted_output")
    fields = () if declared is False else declared
    if declared is None and tool.effect is EffectKind.READ:
        # It is no source of a sensitive value. But only text that is declared untrusted puts every effect in doubt.
        fields = ()
    return replace(
        _with_ids(tool, options.get("ids", {})),
        untrusted_output=declared not in (None, True),
        trusted_fields=None if fields is None or fields is True else tuple(fields),
        sensitive=_sensitive_arguments(tool, options),
    )


def _with_ids(tool: ToolSpec, ids: Mapping[str, str]) -> ToolSpec:
    """Sort the declared ids into arguments and fields of the result.

    A name that no schema has may be a misspelled argument, which would go unchecked. So a field of an untyped result
    needs the prefix ``result.``. If that one is misspelled, its ids are refused.
    """
    argument_ids: dict[str, str] = {}
    result_ids: dict[str, str] = {}
    for name, kind in ids.items():
        field = name.removeprefix(_OF_RESULT)
        in_result = _spellings(tool.result, field)
        if tool.result.model_fields.keys().isdisjoint(in_result):
            # A nested field needs its path.
            in_result = []
        if name.startswith(_OF_RESULT):
            result_ids |= dict.fromkeys(in_result or [field], kind)
            continue

        in_arguments = _spellings(tool.args, name)
        if not in_arguments and not in_result:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: ids names {name!r}, which is neither an argument nor a field of a pydantic "
                f"model that it returns: correct it, or write its path, such as '{_OF_RESULT}items.{name}'"
            )
        argument_ids |= dict.fromkeys(in_arguments, kind)
        result_ids = dict.fromkeys(in_result, kind) | result_ids
    return replace(tool, argument_ids=argument_ids, result_ids=result_ids)


def _sensitive_arguments(tool: ToolSpec, options: ToolOptions) -> tuple[str, ...] | None:
    """The value of ``ToolSpec.sensitive``."""
    declared = options.get("sensitive")
    if declared is False:
        return None
    if declared is None:
        # Fetching a link sends its text to a third party. An effect needs an approval after untrusted text anyway.
        return () if tool.effect is EffectKind.READ else None

    sensitive: set[str] = set()
    for name in declared:
        spellings = _spellings(tool.args, name)
        if not spellings:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: sensitive names {name!r}, which is not one of its arguments"
            )
        sensitive.update(spellings)
    return tuple(sorted(sensitive))


def _spellings(model: type[BaseModel], field: str) -> list[str]:
    """The name and the alias of a field at any depth, since a call may use either; empty if there is no such field."""
    return [spelling for spellings in fields_of(model) if field in spellings for spelling in spellings]
