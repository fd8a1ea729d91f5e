# Annotations are values here, whose types are not known.
# pyright: reportUnknownArgumentType=false, reportUnknownVariableType=false
"""An idempotency key that goes into an argument, as in ``idempotent="meta.idempotency-key"``.

The model gets a schema without that one field, and still chooses the other fields of ``meta``. Its arguments are
validated and recorded in that form. Only the tool's code gets them with the step's key.
"""

from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from types import NoneType
from typing import Annotated, Any, NotRequired, Required, TypedDict, Union, cast, get_args, get_origin, get_type_hints

from langchain_core.tools import BaseTool
from pydantic import BaseModel, Field, create_model
from pydantic.json_schema import SkipJsonSchema
from pydantic_core import PydanticUndefined
from typing_extensions import is_typeddict

from countermand.saga.model.errors import ToolDeclarationError
from countermand.tools.adapters.json_schema import without_field


@dataclass(frozen=True)
class KeyPlace:
    """The ``path`` of a nested field in the arguments of a tool, whose own ``schema`` still has that field."""

    path: tuple[str, ...]
    schema: object

    def hidden_in(self, tool: BaseTool) -> BaseTool:
        """Return the tool with a schema that lacks the field. Raises ``ToolDeclarationError`` if it has no such."""
        schema: Any = tool.args_schema
        try:
            shown = without_field(schema, self.path) if type(schema) is dict else _without(schema, self.path)
        except LookupError as missing:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: idempotent is {'.'.join(self.path)!r}, and its arguments have no place for "
                f"{missing.args[0]!r}: name a field of a dict, a TypedDict, a pydantic model or a JSON schema"
            ) from None
        return tool.model_copy(update={"args_schema": shown})

    def filled(self, arguments: Mapping[str, object], key: str) -> dict[str, object]:
        """Return a copy of a call's parsed arguments that has the key."""
        name, *rest = self.path
        kind = None
        if model := _model_in(self.schema):
            name = _field_named(model, name)
            kind = model.model_fields[name].annotation
        return {**arguments, name: _with_key(arguments.get(name), kind, rest, key)}


def _with_key(value: object, kind: object, path: Sequence[str], key: str) -> object:
    """A value of the type that the tool's author has written, with the key at this path."""
    if not path:
        return key
    name, *rest = path
    fields = {} if value is None else dict(iter(value) if isinstance(value, BaseModel) else cast("Any", value))
    if model := _model_in(kind):
        name = _field_named(model, name)
        fields[name] = _with_key(fields.get(name), model.model_fields[name].annotation, rest, key)
        # The other fields are validated already, and a validator may not accept its own output.
        return model.model_construct({name, *getattr(value, "model_fields_set", ())}, **fields)
    hints = next((get_type_hints(each) for each in _members(kind) if is_typeddict(each)), dict[str, Any]())
    return fields | {name: _with_key(fields.get(name), hints.get(name), rest, key)}


def _without(kind: Any, path: Sequence[str]) -> Any:  # noqa: ANN401 - an annotation
    """A type like this one, without the field at a path. Raises ``LookupError`` with the name that has no place."""
    origin = get_origin(kind)
    if origin in {Annotated, Required, NotRequired}:
        inner, *notes = get_args(kind)
        return origin[_without(inner, path), *notes] if notes else origin[_without(inner, path)]
    if origin is Union and len(kinds := [each for each in get_args(kind) if each is not NoneType]) == 1:
        hidden = _without(kinds[0], path)
        # The key needs its object, and only the model can give that its other fields.
        return hidden if _has_required_fields(hidden) else hidden | None
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return _model_without(kind, path)
    if is_typeddict(kind):
        return _typed_dict_without(kind, path)
    if (origin or kind) in {dict, Mapping}:
        return kind
    raise LookupError(path[0])


def _model_without(model: type[BaseModel], path: Sequence[str]) -> type[BaseModel]:
    name = _field_named(model, path[0])
    field = model.model_fields[name]
    if rest := path[1:]:
        kind = _without(field.annotation, rest)
        field = copy(field)
        if field.default is None and _has_required_fields(kind):
            field.default = PydanticUndefined
        replaced: dict[str, Any] = {name: (kind, field)}
    else:
        # A subclass keeps the validators, but can't drop a field. This one takes no value, and is never recorded.
        replaced = {name: (SkipJsonSchema[None], Field(default=None, alias=field.alias, exclude=True))}
    return create_model(model.__name__, __base__=model, __doc__=model.__doc__, **replaced)


def _typed_dict_without(kind: Any, path: Sequence[str]) -> object:  # noqa: ANN401 - a TypedDict
    name, *rest = path
    hints = get_type_hints(kind, include_extras=True)
    if name not in hints:
        raise LookupError(name)
    if rest:
        hints[name] = _without(hints[name], rest)
    else:
        del hints[name]
    marked = {each: hint if each in kind.__required_keys__ else NotRequired[hint] for each, hint in hints.items()}
    hidden = cast("Any", TypedDict)(kind.__name__, marked)
    hidden.__doc__ = kind.__doc__
    if config := getattr(kind, "__pydantic_config__", None):
        hidden.__pydantic_config__ = config
    return hidden


def _has_required_fields(kind: Any) -> bool:  # noqa: ANN401 - an annotation
    if isinstance(kind, type) and issubclass(kind, BaseModel):
        return any(field.is_required() for field in kind.model_fields.values())
    return bool(getattr(kind, "__required_keys__", ()))


def _members(kind: object) -> Sequence[Any]:
    return get_args(kind) if get_origin(kind) is Union else [kind]


def _model_in(kind: object) -> type[BaseModel] | None:
    return next((each for each in _members(kind) if isinstance(each, type) and issubclass(each, BaseModel)), None)


def _field_named(model: type[BaseModel], name: str) -> str:
    """The field with a name or an alias. Raises ``LookupError``."""
    for attribute, field in model.model_fields.items():
        if name in {attribute, field.alias}:
            return attribute
    raise LookupError(name)
