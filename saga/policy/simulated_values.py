"""The results that a dry run returns for calls that it does not make."""

import json
import re

from pydantic import BaseModel, JsonValue, RootModel, ValidationError

from countermand.saga.model.types import JsonObject

_SIMULATED = re.compile(r"\bplanned-\d+\b")
_WRONG_FIELDS = {"missing", "extra_forbidden"}


class UncheckedArgs(RootModel[JsonObject]):
    """The arguments of a call that uses a simulated result. The tool's model might not accept them."""


def simulated_result(result: type[BaseModel], step_no: int) -> JsonValue:
    """A result with the fields of a tool's model. Its texts name the planned step that would return them."""
    schema: JsonObject = result.model_json_schema()
    return _simulate(schema, f"planned-{step_no}", schema.get("$defs", {}))


def is_simulated(value: JsonValue) -> bool:
    """Whether a value contains a text of a simulated result."""
    return _SIMULATED.search(json.dumps(value)) is not None


def rejects_only_simulated(error: ValidationError) -> bool:
    """Whether arguments are invalid only because they contain simulated texts, such as an id of the wrong form."""
    return all(problem["type"] not in _WRONG_FIELDS and is_simulated(problem["input"]) for problem in error.errors())


def _simulate(schema: JsonValue, text: str, definitions: JsonValue) -> JsonValue:
    match schema:
        case {"$ref": str(reference)} if isinstance(definitions, dict):
            name = reference.rpartition("/")[2]
            # Without the definition itself, so that a model that contains itself has an end.
            others = {other: part for other, part in definitions.items() if other != name}
            return _simulate(definitions.get(name), text, others)
        case {"anyOf": [first, *_]}:
            return _simulate(first, text, definitions)
        case {"type": "object", "properties": dict(fields)}:
            return {name: _simulate(field, text, definitions) for name, field in fields.items()}
        case {"type": "array", "items": items}:
            return [_simulate(items, text, definitions)]
        case {"type": str(kind)}:
            scalars: JsonObject = {"string": text, "integer": 1, "number": 1, "boolean": False}
            return scalars.get(kind, {})
        case _:
            return {}
