"""Arguments described by a JSON schema, as those of MCP tools are. LangChain does not validate them, so this does.

The dialect is the one that ``$schema`` names, by default JSON Schema 2020-12. Nothing is fetched: a ``$ref`` must
resolve within the schema, or to a meta-schema. Patterns are ECMA-262 with the ``u`` flag; matching time is bounded.
"""

import json
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Annotated, NamedTuple, NoReturn, override
from urllib.parse import quote

from jsonschema_rs import ReferencingError, ValidationError, ValidationErrorKind, validator_for
from pydantic import AfterValidator, JsonValue, RootModel
from pydantic_core import InitErrorDetails, PydanticCustomError
from pydantic_core import ValidationError as PydanticValidationError

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.ids import KEY, is_key
from countermand.saga.model.types import JsonObject

if TYPE_CHECKING:  # older releases have it only in their type stubs
    from jsonschema_rs import Validator

Path = tuple[str | int, ...]

_BY_NAME = {"properties", "patternProperties", "$defs", "definitions", "dependentSchemas", "dependencies"}
"""Keywords whose value maps arbitrary names to schemas."""

_DATA = {"enum", "const", "default", "examples"}
"""Keywords whose value is data, not a schema."""

_BRANCHES = ("allOf", "anyOf", "oneOf", "then", "else")
"""Keywords whose schemas describe the same value as the schema that contains them."""

_OTHER_PROPERTIES = {"additionalProperties", "unevaluatedProperties", "patternProperties", "propertyNames"}
"""Keywords that say something about the properties which a schema does not list."""

_APPLICATORS = {"$ref", "$dynamicRef", "allOf", "anyOf", "oneOf", "if", "dependentSchemas", "dependencies", "not"}
"""Keywords that bring in other schemas, which may list further properties."""

_OWN_URI = "urn:countermand:schema"
_MAX_ERRORS = 8
_MAX_MESSAGE_LENGTH = 300
"""Maximum characters of one error message, which quotes the model's input."""


def args_model(schema: JsonObject, of: str) -> type[RootModel[JsonObject]]:
    """Build a pydantic model that validates arguments by ``schema``, without its idempotency keys.

    ``of`` names the schema in errors, as in ``compile_validator``.
    """
    # The original is compiled only to check it: errors must name places in the schema as its author wrote it.
    compile_validator(schema, of)

    # The saga supplies idempotency keys, so a model must neither see nor pass one, however the schema spells it.
    hidden = {KEY}
    for part in _applicable(schema):
        properties = part.get("properties")
        if isinstance(properties, dict):
            hidden.update(name for name in properties if is_key(name))
    shown = _model_schema(schema, hidden)
    validator = compile_validator(shown, of)

    def check(value: JsonObject) -> JsonObject:
        if given := value.keys() & hidden:
            raise ValueError(f"{min(given)!r}: Countermand sets the idempotency keys: leave it out")
        return check_args(validator, value)

    class ModelArgs(RootModel[Annotated[JsonObject, AfterValidator(check)]]):
        @classmethod
        @override
        def model_json_schema(cls, *_args: object, **_options: object) -> JsonObject:
            """The schema unchanged: pydantic would resolve a ``$ref`` in it as one of its own."""
            return shown

    return ModelArgs


def compile_validator(schema: JsonObject, of: str) -> Validator:
    """Compile a schema; ``of`` names it in errors.

    Raises:
        ToolDeclarationError: The schema is invalid; the message names the schema, the place in it and the reason.
    """
    unresolved = next(_unresolved(schema), None)
    if unresolved is not None:
        path, reason = unresolved
        raise ToolDeclarationError(f"{of}: invalid schema at {_pointer(path)}: {reason}")
    try:
        # In 2020-12 "format" is only an annotation. Treat it so in every dialect: some servers use it loosely.
        return validator_for(schema, retriever=_refuse_to_fetch, validate_formats=False)
    except ValidationError as error:
        where = _pointer(tuple(error.instance_path))
        raise ToolDeclarationError(f"{of}: invalid schema at {where}: {_shortened(error.message)}") from error


def check_args(validator: Validator, value: JsonObject) -> JsonObject:
    """Validate a call's arguments against their schema.

    Raises:
        pydantic.ValidationError: Names the path of each invalid field. Any other failure of the validator is reported
            this way too: it runs in workflow code, where an exception would roll the saga back as a bug.
    """
    try:
        first_errors = islice(validator.iter_errors(value), _MAX_ERRORS)
        wrong = [_as_pydantic_error(error) for error in first_errors]
    except Exception as error:  # noqa: BLE001 - arguments that can't be validated must not pass
        wrong = [_error_at((), f"can't be checked: {_shortened(str(error))}")]
    if wrong:
        raise PydanticValidationError.from_exception_data("arguments", wrong)
    return value


def nested_keys_in(schema: JsonObject) -> Iterator[str]:
    """Yield the dotted paths of the fields within arguments that have the name of an idempotency key."""
    seen: set[int] = set()
    todo: list[tuple[str, JsonValue]] = [("", schema)]
    for prefix, value in todo:
        for part in _applicable(schema, value):
            properties = part.get("properties")
            if isinstance(properties, dict) and id(part) not in seen:
                seen.add(id(part))
                yield from (prefix + name for name in properties if prefix and is_key(name))
                todo += [(f"{prefix}{name}.", inner) for name, inner in properties.items()]


def without_field(schema: JsonObject, path: Sequence[str]) -> JsonObject:
    """Return a schema without the field at a path. Raises ``LookupError`` with a name for which it has no place."""
    shown: JsonObject = json.loads(json.dumps(schema))
    _remove_field(shown, [shown], path)
    # A definition that was copied into its only use would still show the field.
    for keyword in ("$defs", "definitions"):
        if isinstance(definitions := shown.get(keyword), dict):
            text = json.dumps(shown, ensure_ascii=False)
            unused = [name for name in definitions if name.isidentifier() and f"#/{keyword}/{name}" not in text]
            shown[keyword] = {name: each for name, each in definitions.items() if name not in unused}
    return shown


def _remove_field(root: JsonObject, schemas: Sequence[JsonValue], path: Sequence[str]) -> bool:
    """Remove a field from the schemas of one object. Returns whether that object still has required fields."""
    name, *rest = path
    parts = [part for each in schemas for part in _inlined(root, each)]
    listed = [properties for part in parts if isinstance(properties := part.get("properties"), dict)]
    inner = [properties[name] for properties in listed if name in properties]
    is_open = not any(listed) or any(part.get("additionalProperties") for part in parts)
    is_object = any(part.get("type") == "object" or "object" in _as_list(part.get("type")) for part in parts)
    if not inner and not (is_open and is_object and not rest):
        raise LookupError(name)

    if not rest:
        for properties in listed:
            properties.pop(name, None)
        for part in parts:
            if "required" in part:
                part["required"] = [each for each in _as_list(part["required"]) if each != name]
    elif _remove_field(root, inner, rest):
        # The key needs its object, and only the model can give that its other fields.
        for part in parts:
            required = _as_list(part.get("required"))
            if isinstance(own := part.get("properties"), dict) and name in own and name not in required:
                part["required"] = [*required, name]
    return any(part.get("required") for part in parts)


def _inlined(root: JsonObject, part: JsonValue, within: tuple[JsonValue, ...] = ()) -> Iterator[JsonObject]:
    """Yield a schema and its branches, with a copy in place of each ``$ref``: other fields may share its target."""
    if not isinstance(part, dict):
        return
    ref = part.get("$ref")
    if ref not in within and isinstance(target := _resolve_local(root, ref), dict):
        copied: JsonObject = json.loads(json.dumps(target))
        del part["$ref"]
        if (part.keys() & copied.keys()) - {"title", "description"}:
            part["allOf"] = [*_as_list(part.get("allOf")), copied]
        else:
            part.update(copied | part)
        yield from _inlined(root, part, (*within, ref))
        return
    yield part
    for keyword in _BRANCHES:
        for branch in _as_list(part.get(keyword)) or [part.get(keyword)]:
            yield from _inlined(root, branch, within)


def _as_list(value: JsonValue) -> list[JsonValue]:
    return value if isinstance(value, list) else []


def _applicable(schema: JsonObject, start: JsonValue = None) -> Iterator[JsonObject]:
    """The schemas that apply to the arguments, or to ``start``: itself, the targets of its ``$ref``, its branches."""
    seen: set[int] = set()
    todo: list[JsonValue] = [schema if start is None else start]
    while todo:
        part = todo.pop(0)
        # References can form a cycle.
        if not isinstance(part, dict) or id(part) in seen:
            continue
        seen.add(id(part))
        yield part

        todo.append(_resolve_local(schema, part.get("$ref")))
        for keyword in _BRANCHES:
            # "then" and "else" have one schema, and the others a list.
            branches = part.get(keyword)
            todo += branches if isinstance(branches, list) else [branches]


def _model_schema(schema: JsonObject, hidden: set[str]) -> JsonObject:
    """The schema shown to the model: unchanged except that the ``hidden`` arguments are removed.

    A schema that lists properties, and does not say whether others are allowed, is closed: most servers would silently
    drop a misspelt argument.
    """
    # This makes a deep copy in which no two places share one object.
    shown: JsonObject = json.loads(json.dumps(schema))
    for part in _applicable(shown):
        for keyword in ("properties", "dependentRequired"):
            named = part.get(keyword)
            if isinstance(named, dict):
                part[keyword] = {name: item for name, item in named.items() if name not in hidden}
        required = part.get("required")
        if isinstance(required, list):
            part["required"] = [name for name in required if name not in hidden]

    may_allow_others = bool(shown.keys() & (_OTHER_PROPERTIES | _APPLICATORS))
    if "properties" in shown and not may_allow_others:
        shown["additionalProperties"] = False
    return shown


def _resolve_local(schema: JsonObject, ref: JsonValue) -> JsonValue:
    """The target of a ``$ref`` into the schema itself, given as a JSON pointer (RFC 6901)."""
    if not isinstance(ref, str) or not ref.startswith("#/"):
        return None
    target: JsonValue = schema
    for token in ref.removeprefix("#/").split("/"):
        name = token.replace("~1", "/").replace("~0", "~")
        target = target.get(name) if isinstance(target, dict) else None
    return target


class _SchemaNode(NamedTuple):
    """A value within a schema. ``maps_names`` is set if its keys are not keywords, as under ``properties``."""

    path: Path
    value: JsonValue
    maps_names: bool = False


def _subschemas(schema: JsonObject) -> Iterator[tuple[Path, JsonObject]]:
    """Yield all subschemas of a schema, itself included, with their paths.

    Not every object is a schema. The value of ``default`` is data, but a property named "default" has a schema.
    """
    todo = [_SchemaNode((), schema)]
    while todo:
        path, value, maps_names = todo.pop(0)
        if isinstance(value, list):
            todo += [_SchemaNode((*path, index), item) for index, item in enumerate(value)]
        elif isinstance(value, dict) and maps_names:
            todo += [_SchemaNode((*path, name), item) for name, item in value.items()]
        elif isinstance(value, dict):
            yield path, value
            for keyword, item in value.items():
                if keyword not in _DATA:
                    todo.append(_SchemaNode((*path, keyword), item, maps_names=keyword in _BY_NAME))


def _unresolved(schema: JsonObject) -> Iterator[tuple[Path, str]]:
    """Yield every ``$ref`` that does not resolve, unused ones included, with its path and the reason."""
    for path, part in _subschemas(schema):
        ref = part.get("$ref")
        if not isinstance(ref, str):
            continue
        reason = _reference_error(schema, path)
        if reason is not None:
            yield (*path, "$ref"), f"{ref!r} does not resolve within the schema ({reason})"


def _reference_error(schema: JsonObject, path: Path) -> str | None:
    """Say why a reference in the subschema at ``path`` does not resolve; None if all of them do."""

    def retrieve(uri: str) -> JsonObject:
        return schema if uri == _OWN_URI else _refuse_to_fetch(uri)

    # A validator resolves only the references that it uses. So this compiles one that uses exactly this subschema.
    fragment = quote(_pointer(path)) if path else ""
    try:
        validator_for({"$ref": f"{_OWN_URI}#{fragment}"}, retriever=retrieve)
    except (ReferencingError, ValueError) as error:
        if isinstance(error, ValidationError) and not isinstance(error.kind, ValidationErrorKind.Referencing):
            # The schema has another fault, which ``compile_validator`` reports with its own place.
            return None
        first_line = str(error).partition("\n")[0]
        return _shortened(first_line)
    return None


def _refuse_to_fetch(_uri: str) -> NoReturn:
    raise LookupError("schemas are never fetched")


def _as_pydantic_error(error: ValidationError) -> InitErrorDetails:
    """Convert the validator's error to the form that the errors of all other tools' arguments have."""
    message = _shortened(error.message)
    match error.kind:
        case ValidationErrorKind.AnyOf(context=branches) | ValidationErrorKind.OneOfNotValid(context=branches):
            # The validator only says that no alternative matches. The model needs to know why not.
            reasons = [_shortened(_first_message(branch)) for branch in branches[:_MAX_ERRORS]]
            message = f"matches no alternative: {'; or '.join(reasons)}"
        case _:
            pass
    return _error_at(tuple(error.instance_path), message)


def _first_message(branch: list[ValidationError]) -> str:
    """The first reason why a value does not match one alternative, after the path of the field at fault."""
    if not branch:
        return ""
    error = branch[0]
    field = ".".join(str(part) for part in error.instance_path)
    return f"{field} {error.message}".strip()


def _error_at(path: Path, message: str) -> InitErrorDetails:
    # The message is passed as a value, since pydantic would take braces in it for placeholders.
    error = PydanticCustomError("json_schema", "{message}", {"message": message})
    # The input is left out: the message already quotes the relevant part.
    return InitErrorDetails(type=error, loc=path, input=None)


def _shortened(message: str) -> str:
    return message if len(message) <= _MAX_MESSAGE_LENGTH else f"{message[:_MAX_MESSAGE_LENGTH]} …"


def _pointer(path: Path) -> str:
    """A path in a schema as a JSON pointer (RFC 6901); the whole schema is ``/``."""
    escaped = [str(part).replace("~", "~0").replace("/", "~1") for part in path]
    return "/" + "/".join(escaped)
