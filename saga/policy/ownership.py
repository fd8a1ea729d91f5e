"""Ownership: a declared id must come from a tool of the same session, and ``owns`` must confirm a call.

An id is no proof of a right: a model can guess another user's payment id, or read it in an e-mail. Say ``charge`` and
``refund`` both declare ``ids={"payment_id": "payment"}``, and ``charge`` returns ``pi_1`` in that field. The session
then owns ``payment/pi_1``, so ``refund(payment_id="pi_1")`` passes, and ``refund(payment_id="pi_2")`` is refused.

Here ``payment`` is the id's kind. The policy takes no field for an id because of its name.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple, cast

from pydantic import BaseModel, JsonValue
from temporalio.exceptions import ActivityError

from countermand.saga.execution.activity_scheduling import ask_before_call
from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.activity_inputs import owns_name
from countermand.saga.model.errors import PolicyRefused, UnownedResourceId
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.lock_names import values_at
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject

MAX_ID = 100
"""The length of the longest id that a session keeps: its state has to fit into a payload."""

_KindOfField = Callable[[str], str | None]


class ResourceId(NamedTuple):
    """An id in a call's arguments: in ``{"order_id": "17"}``, the value ``17`` of the kind ``order``."""

    field: str
    kind: str
    value: str

    @property
    def qualified(self) -> str:
        """The id as a session keeps it: ``kind/id``."""
        return f"{self.kind}/{self.value}"


def owned_ids(tool: ToolSpec, result: JsonValue) -> list[str]:
    """The ids that a call's result returned, as ``kind/id``."""
    # A result that is not an object is recorded as ``{"result": ...}``.
    is_wrapped = isinstance(result, dict) and result.keys() - {EXACT_VALUE} == {"result"}
    forms = [result, cast("JsonObject", result)["result"]] if is_wrapped else result
    return [
        f"{kind}/{id_}"
        for path, kind in tool.result_ids.items()
        for id_ in values_at(forms, path.split("."))
        if not isinstance(id_, dict) and len(str(id_)) <= MAX_ID
    ]


def used_ids(tool: ToolSpec, args: JsonValue) -> list[str]:
    """The ids in a call's arguments, as ``kind/id``."""
    return [found.qualified for found in _declared_ids(tool, args)]


def foreign_id(tool: ToolSpec, args: JsonValue, owned: Collection[str]) -> ResourceId | None:
    """The first id in a call's arguments that is not in ``owned``, if any."""
    return next((found for found in _declared_ids(tool, args) if found.qualified not in owned), None)


def _declared_ids(tool: ToolSpec, args: JsonValue) -> Iterable[ResourceId]:
    return ids_in(args, tool.argument_ids.get) if tool.argument_ids else ()


def ids_in(value: JsonValue, kind_of: _KindOfField) -> Iterator[ResourceId]:
    """Yield the ids in all fields of a JSON value that have a kind, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from ids_in(item, kind_of)
    elif isinstance(value, dict):
        for field, inner in value.items():
            if kind := kind_of(field):
                yield from (ResourceId(field, kind, id_) for id_ in _id_values(inner))
            else:
                yield from ids_in(inner, kind_of)


def _id_values(value: JsonValue) -> Iterator[str]:
    """Yield the ids that one field holds: a single id, or lists and mappings of them."""
    if isinstance(value, list):
        for item in value:
            yield from _id_values(item)
    elif isinstance(value, dict):
        # The caller has chosen a mapping's keys and values, so all are checked.
        yield from _id_values([*value, *value.values()])
    elif value is not None:
        yield str(value)


@lru_cache(maxsize=1_024)
def fields_of(model: type[BaseModel]) -> tuple[tuple[str, str], ...]:
    """The name and alias of a model's fields at any depth. Cached, because creating a schema takes a millisecond."""
    names = field_names(model.model_json_schema(by_alias=False))
    aliases = field_names(model.model_json_schema(by_alias=True))
    return tuple(zip(names, aliases, strict=False))


def field_names(schema: JsonValue) -> Iterator[str]:
    """The names of a JSON schema's properties, at any depth."""
    if isinstance(schema, list):
        for part in schema:
            yield from field_names(part)
    elif isinstance(schema, dict):
        properties = schema.get("properties")
        if isinstance(properties, dict):
            yield from properties
        for part in schema.values():
            yield from field_names(part)


async def check_owner(step: SagaStep, saga: SagaExecutor) -> None:
    """Raise ``PolicyRefused`` if a call's tool declares ``owns``, and that does not confirm the call."""
    tool = step.tool
    if tool.owns is None:
        return

    summary = f"may this user call {tool.name}?"
    try:
        is_owner = await ask_before_call(step, owns_name(tool), bool, saga.options.recovery_time, summary=summary)
    except ActivityError as error:
        # If the activity has failed because the saga is stopping, that is the error to raise.
        saga.check_open()
        # The application's error may describe another user's data, so only the log has it.
        reason = for_developer("the owner of its ids could not be checked", "owns= has failed: see the log")
        raise PolicyRefused("ownership", reason) from error
    if not is_owner:
        raise UnownedResourceId("this user has no such object: check the ids in the call")
