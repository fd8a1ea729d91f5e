"""The runtime context of a served graph: the fields that Countermand fills, and those that a batch's line sets.

LangGraph does not validate a dataclass or a ``TypedDict``. Unless a line's values are converted to the fields' types,
the CSV cell ``false`` would reach a ``bool`` field as a text, which is true.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Any, NotRequired, Required, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, ValidationError, create_model

from countermand.agents.middleware.turn_context import TurnContext
from countermand.saga.model.types import ANONYMOUS, Principal


def context_for(
    schema: type | None, principal: Principal, model: str = "", *, confirmed: bool = False
) -> dict[str, object] | None:
    """Return those of ``user_id``, ``tenant`` and ``principal`` that a context schema has; None without a schema.

    A ``TurnContext`` also gets the turn's model and confirmation. In another schema, these names may mean anything.
    """
    if schema is None:
        return None
    known: dict[str, object] = {"user_id": principal.user, "tenant": principal.tenant, "principal": principal}
    if is_turn_context(schema):
        known |= {"model": model, "confirmed": confirmed}
    fields = get_type_hints(schema)
    return {name: value for name, value in known.items() if name in fields}


def is_turn_context(schema: object) -> bool:
    """Whether a context of this schema can choose the graph's model."""
    return isinstance(schema, type) and issubclass(schema, TurnContext)


def settable_fields(schema: type | None) -> tuple[str, ...]:
    """The fields that a line can set, because ``context_for`` does not fill them."""
    filled = context_for(schema, ANONYMOUS)
    if filled is None:
        return ()
    return tuple(name for name in get_type_hints(schema) if name not in filled)


def converted(schema: type | None, values: Mapping[str, object]) -> dict[str, object]:
    """Convert a line's values to the types of their fields. Raises ``ValueError``, which names the field."""
    fields: dict[str, object] = {}
    for name, value in values.items():
        try:
            fields[name] = dict(_model_of_field(schema, name)(value=value))["value"]
        except ValidationError as error:
            raise ValueError(f"{name} is {value!r}: {error.errors()[0]['msg']}") from None
    return fields


@lru_cache(maxsize=256)
def _model_of_field(schema: type | None, name: str) -> type[BaseModel]:
    """A model whose only field, ``value``, has the type of one field of a schema."""
    annotation: Any = get_type_hints(schema, include_extras=True)[name]
    if get_origin(annotation) in {Required, NotRequired}:
        (annotation,) = get_args(annotation)
    config = ConfigDict(arbitrary_types_allowed=True, coerce_numbers_to_str=True)
    return create_model("ContextField", __config__=config, value=(annotation, ...))
