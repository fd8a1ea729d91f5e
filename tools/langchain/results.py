"""Records whatever a LangChain tool returns, so that its undo and a resumed graph get the same value."""

import ast
import base64
import dataclasses
import json
from contextlib import suppress
from typing import Any, cast

from langchain_core.load import Serializable
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from pydantic import BaseModel, JsonValue, PydanticUserError, RootModel, TypeAdapter
from pydantic_core import to_json
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import JsonObject
from countermand.saga.model.values import EXACT_VALUE
from countermand.tools.adapters.external_tools import ExternalResult
from countermand.tools.results import Results

_WRAPPED, _LITERAL = "result", "literal"


def results_for(annotation: object) -> Results:
    """How to record the results of a function with this return annotation."""
    if (
        isinstance(annotation, type)
        and issubclass(annotation, BaseModel)
        and not issubclass(annotation, Serializable | RootModel)
    ):
        return Results(annotation)
    return AnyResults(cast("object", annotation))


class AnyResults(Results):
    """Keeps a value as JSON; where that loses its types, also in the format of LangGraph's checkpoints."""

    def __init__(self, annotation: object) -> None:
        super().__init__(ExternalResult)
        self.fields = set(getattr(annotation, "__required_keys__", ()))
        if dataclasses.is_dataclass(annotation):
            self.fields = {field.name for field in dataclasses.fields(annotation)}
        self._serializer = JsonPlusSerializer()
        self._adapter: TypeAdapter[Any] = TypeAdapter(Any)
        with suppress(PydanticUserError):
            self._adapter = TypeAdapter(cast("Any", annotation))

    @override
    def record(self, value: object) -> BaseModel:
        if isinstance(value, ExternalResult):
            return value
        plain = as_json(value)
        fields: JsonObject = {_WRAPPED: plain}
        if isinstance(plain, dict) and plain.keys() != {_WRAPPED} and EXACT_VALUE not in plain:
            fields = plain
        # The effect has happened, so no error of a validator or a comparison may lose its record.
        with suppress(Exception):
            restored = self._from_json(fields)
            if type(restored) is type(value) and restored == value:
                return ExternalResult.model_validate(fields)
        exact = None
        with suppress(TypeError, ValueError):
            kind, packed = self._serializer.dumps_typed(value)
            exact = [kind, base64.b64encode(packed).decode()]
        # That format turns tuples, such as rows, into lists.
        with suppress(Exception):
            exact = [_LITERAL, ascii(value)] if ast.literal_eval(ascii(value)) == value else exact
        return ExternalResult.model_validate({**fields, EXACT_VALUE: exact})

    @override
    def restore(self, recorded: BaseModel) -> object:
        fields = recorded.model_dump()
        if EXACT_VALUE not in fields:
            return self._from_json(fields)
        if fields[EXACT_VALUE] is None:
            raise ToolRefused("the call's result could not be recorded: return JSON, a dataclass or a pydantic model")
        kind, packed = fields[EXACT_VALUE]
        if kind == _LITERAL:
            return ast.literal_eval(packed)
        return self._serializer.loads_typed((kind, base64.b64decode(packed)))

    def _from_json(self, fields: JsonObject) -> object:
        return self._adapter.validate_json(json.dumps(fields[_WRAPPED] if fields.keys() == {_WRAPPED} else fields))


def as_json(value: object) -> JsonValue:
    """Any value as JSON, as far as that can show it."""
    try:
        return json.loads(to_json(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings"))
    except ValueError:
        return ascii(value)
