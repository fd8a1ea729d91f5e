"""Ownership: a call may only use ids that a tool returned in the same session, or that the application confirms.

An id is no proof of a right: a model can guess another user's payment id, or read it in an e-mail. Say ``charge``
returns ``{"payment_id": "pi_1"}``. The session then owns ``payment/pi_1``, so ``refund(payment_id="pi_1")`` passes, and
``refund(payment_id="pi_2")`` is refused.

Here ``payment`` is the id's kind. The kind follows from the field's name (``payment_id``, ``loadBalancerIds``), or
from what the tool declares (``argument_ids``, ``result_ids``). A kind that no tool returns or declares is not checked.

A tool can instead let the application decide about a kind, by ``Trust(owns=...)``. These are its ``owner_kinds``.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache, partial
from typing import NamedTuple

from pydantic import BaseModel, JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.saga.execution.activity_scheduling import despite_outage
from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.model.activity_inputs import OwnershipCheckInput, owns_name
from countermand.saga.model.default_timeouts import CALL_TIMEOUT
from countermand.saga.model.errors import PolicyRefused, UnownedResourceId
from countermand.saga.model.lock_names import arguments_in
from countermand.saga.model.serialization import kind_of
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject
from countermand.saga.model.workflow_helpers import despite_late_heartbeats
from countermand.saga.policy.calls import ValidatedCall

MAX_ID = 100
"""The length of the longest id that a session keeps: its state has to fit into a payload."""

_ATTEMPTS = 3


class ResourceId(NamedTuple):
    """An id in a call's arguments or result: in ``{"order_id": "17"}``, the value ``17`` of the kind ``order``."""

    field: str
    kind: str
    value: str

    @property
    def qualified(self) -> str:
        """The id as a session keeps it: ``kind/id``."""
        return f"{self.kind}/{self.value}"


def owned_ids(tool: ToolSpec, result: JsonValue) -> list[str]:
    """The ids that a call's result returned, as ``kind/id``."""
    returned = _ids_in(result, kinds_in(tool.result, tool.result_ids), in_result=True)
    return [found.qualified for found in returned if len(found.value) <= MAX_ID]


def used_ids(tool: ToolSpec, args: JsonValue) -> list[str]:
    """The ids in a call's arguments, as ``kind/id``."""
    return [found.qualified for found in id_fields(tool, args)]


def id_fields(tool: ToolSpec, args: JsonValue) -> Iterator[ResourceId]:
    """Yield each id in a call's arguments."""
    return _ids_in(args, kinds_in(tool.args, tool.argument_ids), in_result=False)


def named_ids(tools: Iterable[ToolSpec], args: JsonObject) -> Iterator[tuple[str, str]]:
    """Yield the field and the value of all that says which objects a call is about, whether or not it is checked.

    Args:
        tools: The tools whose call it may be.
        args: The call's arguments.
    """
    fields = {"id"}
    for tool in tools:
        fields.update(tool.argument_ids)
        if tool.is_restorable:
            # The lock of a ``restorable`` tool names its object.
            fields.update(arguments_in(" ".join(tool.locks)))
    for found in _ids_in(args, {field: field for field in fields}, in_result=False):
        yield found.field, found.value


def foreign_id(tool: ToolSpec, args: JsonValue, owned: Collection[str], tools: Collection[ToolSpec]) -> str | None:
    """Describe the first id in a call's arguments that must be in ``owned`` and is not; None if there is no such id."""
    for found in id_fields(tool, args):
        if found.kind in tool.owner_kinds:
            # The application decides about this kind: see ``check_owner``.
            continue
        if found.qualified not in owned and _is_checked(tool, found.kind, tools):
            return f"{found.field} {found.value[:MAX_ID]!r}"
    return None


def needed_by_owns(tool: ToolSpec, owned: Iterable[str]) -> list[str]:
    """Select those of a session's ids that the tool's ``owns`` functions need in order to decide."""
    needed_kinds: set[str] = set()
    for kinds in tool.owner_kinds.values():
        needed_kinds.update(kinds)
    return [id_ for id_ in owned if id_.partition("/")[0] in needed_kinds]


def returned_kinds(tool: ToolSpec, args: JsonValue, tools: Collection[ToolSpec]) -> dict[str, str]:
    """The kinds of a call's ids that one of ``tools`` returns, by their fields."""
    return {found.field: found.kind for found in id_fields(tool, args) if _is_checked(tool, found.kind, tools)}


def _is_checked(tool: ToolSpec, kind: str, tools: Iterable[ToolSpec]) -> bool:
    """Whether ids of a kind must be owned: the tool declares that kind, or one of ``tools`` returns it."""
    if kind in tool.argument_ids.values():
        return True
    return any(kind in kinds_in(other.result, other.result_ids).values() for other in tools)


def _ids_in(value: JsonValue, kinds: Mapping[str, str | None], *, in_result: bool) -> Iterator[ResourceId]:
    """Yield every id in a JSON value, at any depth. A field that is not in ``kinds`` is judged by its name."""
    if isinstance(value, list):
        for item in value:
            yield from _ids_in(item, kinds, in_result=in_result)
    elif isinstance(value, dict):
        for field, inner in value.items():
            kind = kinds.get(field, kind_of(field))
            if kind is None:
                yield from _ids_in(inner, kinds, in_result=in_result)
                continue
            for id_ in _id_values(inner, kinds, in_result=in_result):
                yield ResourceId(field, kind, id_)


def _id_values(value: JsonValue, known_fields: Collection[str], *, in_result: bool) -> Iterator[str]:
    """Yield the ids that one id field holds. The field may hold a single id, or lists and objects of them."""
    if isinstance(value, list):
        parts = value
    elif isinstance(value, dict):
        if not in_result:
            # In ``{"order_ids": {"17": 2}}``, the caller has chosen the key, and it is an id. But in ``{"order_id":
            # {"id": "17"}}``, the key only names a field.
            yield from (key for key in value if key != "id" and key not in known_fields)
        # Of a returned object such as ``{"id": "17", "note": ...}``, the session owns only the ``id``.
        is_returned_object = in_result and "id" in value
        parts = [value["id"]] if is_returned_object else value.values()
    else:
        if value is not None:
            yield str(value)
        return

    for part in parts:
        yield from _id_values(part, known_fields, in_result=in_result)


def kinds_in(model: type[BaseModel], declared: Mapping[str, str | None]) -> dict[str, str | None]:
    """Map each field of a model to the kind of id that it holds, or to None. A declaration wins over the name."""
    kinds = dict(declared)
    for name, alias in fields_of(model):
        if kinds.get(name):
            # Nested models may use one name twice. Once the name has a kind, it keeps that kind.
            continue
        if name in declared:
            kinds[name] = declared[name]
        elif alias in declared:
            kinds[name] = declared[alias]
        else:
            kinds[name] = kind_of(name) or kind_of(alias)
    return kinds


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


async def check_owner(call: ValidatedCall, saga: SagaExecutor, returned: Iterable[str]) -> None:
    """Ask the application whether the saga's principal owns a call's ids, of the kinds in the tool's ``owns``.

    Raises:
        PolicyRefused: The application has not confirmed each of these ids.
    """
    claimed = _ids_to_confirm(call)
    if not claimed:
        return

    # The activity returns the first id that the application denies, or an empty text.
    first_foreign = partial(
        workflow.execute_activity,
        owns_name(call.tool),
        OwnershipCheckInput(principal=saga.principal, claimed=claimed, returned=needed_by_owns(call.tool, returned)),
        result_type=str,
        summary=f"may {call.tool.name} use these ids?",
        start_to_close_timeout=CALL_TIMEOUT + call.tool.rate_wait,
        retry_policy=RetryPolicy(maximum_attempts=_ATTEMPTS),
    )
    try:
        foreign: str = await despite_outage(partial(despite_late_heartbeats, first_foreign), saga.options.recovery_time)
    except ActivityError as error:
        # If the activity has failed because the saga is stopping, that is the error to raise.
        saga.check_open()
        # The application's error may describe another user's data.
        raise PolicyRefused("ownership", "the owner of its ids could not be checked") from error
    if foreign:
        kind, _, value = foreign.partition("/")
        raise UnownedResourceId(f"this user has no {kind} {value[:MAX_ID]!r}: check the id")


def _ids_to_confirm(call: ValidatedCall) -> list[str]:
    """Return the distinct ids of a call that the application decides about, as ``kind/id``."""
    if not call.tool.owner_kinds:
        return []
    ids = dict.fromkeys(used_ids(call.tool, call.args))
    return [id_ for id_ in ids if id_.partition("/")[0] in call.tool.owner_kinds]
