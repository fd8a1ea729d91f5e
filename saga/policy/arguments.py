"""The rule ``schema``: a call's arguments must fit its tool."""

import json

from pydantic import BaseModel, ValidationError

from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.idempotency_keys import find_idempotency_key
from countermand.saga.model.types import JsonObject
from countermand.saga.model.values import dump_args, load
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.simulated_values import UncheckedArgs, rejects_only_simulated


def parse_arguments(model: type[BaseModel], args: JsonObject, *, dry_run: bool = False) -> BaseModel:
    """Validate untrusted arguments. In a dry run they may contain simulated results. Raises ``PolicyRefused``."""
    if key := find_idempotency_key(args):
        raise PolicyRefused("schema", f"{key}: Countermand sets idempotency keys itself: omit it")
    try:
        # Strict: true, "5", 1e2 and 5.0 are not integers. Parsed as JSON, in which dates and enumerations are strings.
        return model.model_validate_json(json.dumps(args), strict=True)
    except ValidationError as error:
        if dry_run and rejects_only_simulated(error):
            return UncheckedArgs(args)
        raise PolicyRefused("schema", describe_invalid_arguments(error)) from error
    except Exception as error:
        # A tool's validator may raise anything, which in workflow code would roll back the whole saga.
        raise PolicyRefused("schema", f"the arguments can't be checked: {type(error).__name__}: {error}") from error


def stored_arguments(args: BaseModel) -> JsonObject:
    """Valid arguments as JSON, from which call, probe and undo get exactly these values. Raises ``PolicyRefused``."""
    model = type(args)
    try:
        stored = dump_args(args)
        loaded = dict(iter(load(model, stored)))
    except Exception as error:
        # As above, for its serializers too.
        raise PolicyRefused("schema", f"{model.__name__} can't be stored as JSON: {as_one_line(error)}") from error
    if changed := [name for name, value in args if name in args.model_fields_set and loaded.get(name) != value]:
        raise PolicyRefused(
            "schema", f"{changed[0]} would reach the tool with another value: {model.__name__} must read its own JSON"
        )
    return stored


def describe_invalid_arguments(error: ValidationError) -> str:
    """What is wrong with a call's arguments, field by field."""
    fields = [f"{'.'.join(map(str, field['loc'])) or 'arguments'}: {field['msg']}" for field in error.errors()[:8]]
    return "invalid arguments: " + "; ".join(fields)
