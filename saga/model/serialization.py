"""A tool's arguments and results as histories keep them: JSON by field name, whatever aliases their models have.

An undo may run days after its call, in another process and a later release, with only this JSON to work from. So a
value must load back as it was stored. Say a release renames a result's field ``ref`` to ``reference``, with a default:
the stored ``{"ref": "A1"}`` may still load, and the undo would get the wrong booking. ``load_recorded`` raises instead.

The module also has the canonical JSON from which digests and signatures are made.
"""

import json
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import lru_cache
from itertools import repeat
from json.encoder import encode_basestring
from operator import methodcaller
from typing import cast

import rfc8785
from pydantic import BaseModel, JsonValue, RootModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import to_json

from countermand.saga.model.types import JsonObject

EXACT_VALUE = "$python"
"""The field of a result that says how to restore what its JSON loses. Models don't read it."""

UNRECORDED: JsonObject = {EXACT_VALUE: None}
"""A placeholder for the result of a call that returned, if that result can't be stored in a payload."""

REJECTED = "rejected"
"""Begins the ``EXACT_VALUE`` of a result that is beyond the limits of a record. The reason follows."""

_ID_FIELD = re.compile(r"(?P<kind>\w+?)_ids?")
_SURROGATE = re.compile(r"[\ud800-\udfff]")
_CAMEL = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")

MAX_INTEGER = 2**53 - 1
"""The largest integer that every JSON parser reads exactly (RFC 7493, section 2.2)."""

MAX_DEPTH = 64
"""The maximum nesting of arrays and objects. pydantic, which reads Temporal's payloads, stops at 200."""

MAX_DIGITS = 4_300
"""The longest integer that Python and pydantic read from JSON."""

_TOO_LONG = 10**MAX_DIGITS

TOO_DEEP = f"it is nested deeper than {MAX_DEPTH} levels"
TOO_MANY_DIGITS = f"an integer has more than {MAX_DIGITS:,} digits"

_EXPONENT = 1e21
"""From here on, RFC 8785 writes numbers with an exponent; smaller ones without a fraction are read as integers."""

_UTF_16 = methodcaller("encode", "utf-16-be")
"""The order of names in RFC 8785."""

_SMALLEST = 1e-4
_LARGEST = 1e16
"""Between these, Python writes a number without an exponent, and with the same digits as RFC 8785."""

_LONG_TEXT = 1_000
"""From this length on, pydantic quotes a text faster than ``json`` does, and with the same escapes."""

_CONTAINERS = (dict, list)

_MAX_SHOWN = 40
_MAX_FIELDS = 8


def dump_args(args: BaseModel) -> JsonObject:
    """Dump arguments to JSON, without unset fields that are None: many providers read null as "clear this field"."""
    complete = args.model_dump(mode="json", by_alias=False, round_trip=True)
    given = args.model_dump(mode="json", by_alias=False, round_trip=True, exclude_unset=True)
    _drop_omitted(complete, given)
    sort_sets(complete, args)
    return complete


def sort_sets(dumped: JsonValue, value: object) -> None:
    """Sort the lists that stand for sets in a value's JSON. Otherwise another process would not recognize its call."""
    match dumped, value:
        case _, RootModel():
            parts = [(dumped, cast("RootModel[object]", value).root)]
        case dict(), Mapping():
            parts = zip(dumped.values(), cast("Mapping[object, object]", value).values(), strict=False)
        case dict(), _:
            fields: Mapping[str, FieldInfo] = getattr(value, "__pydantic_fields__", {})
            by_alias = {field.serialization_alias: getattr(value, name, None) for name, field in fields.items()}
            parts = [(item, getattr(value, name, by_alias.get(name))) for name, item in dumped.items()]
        case list(), Collection():
            parts = zip(dumped, cast("Collection[object]", value), strict=False)
        case _:
            return
    for item, part in parts:
        if isinstance(item, _CONTAINERS):
            sort_sets(item, part)
    # Integers have the same order in every process, and stored ``once_per`` claims have that order.
    if isinstance(dumped, list) and isinstance(value, AbstractSet) and set(map(type, dumped)) != {int}:
        dumped.sort(key=canonical)


def load[ModelT: BaseModel](model: type[ModelT], stored: JsonValue) -> ModelT:
    """Read stored arguments, or a stored result. Raises ``pydantic.ValidationError``."""
    # As JSON text, in which a strict model accepts strings for dates, decimals and enumerations.
    return model.model_validate_json(json.dumps(stored), by_alias=False, by_name=True)


def load_recorded[ModelT: BaseModel](model: type[ModelT], stored: JsonValue) -> ModelT:
    """Load a value that an earlier release may have stored. Raises ``ValueError`` if data would be lost or changed."""
    try:
        loaded = load(model, stored)
    except ValidationError as error:
        problems = error.errors()
        if all(problem["type"] == "extra_forbidden" for problem in problems):
            raise ValueError(_lost(".".join(map(str, problems[0]["loc"])))) from error
        raise
    # ``round_trip=True`` leaves out computed fields.
    with_computed = loaded.model_dump(mode="json", by_alias=False, round_trip=False)
    without_computed = loaded.model_dump(mode="json", by_alias=False, round_trip=True)

    # A computed field must still exist. Its value is not compared, because it may depend on the time.
    if lost := difference(stored, with_computed, values=False):
        raise ValueError(lost)
    if changed := difference(stored, without_computed, values=True):
        raise ValueError(changed)
    return loaded


def difference(stored: JsonValue, read: JsonValue, path: str = "", *, values: bool) -> str:
    """Describe the first difference between a value as it was stored and as it is read now; empty if there is none.

    Without ``values``, only a stored field that ``read`` lacks is a difference. With ``values``, only a changed value
    is. A field that only ``read`` has is never a difference, so a release may add fields.
    """
    match stored, read:
        case dict(), dict():
            return _difference_of_objects(stored, read, path, values=values)
        case list(), list() if len(stored) == len(read):
            return "" if _has_each_item(stored, read, values=values) else _changed(path)
        case int() | float(), str() if str(stored).removesuffix(".0") == read:
            # pydantic does not validate a default, so ``tip: Decimal = 0`` is stored as 0, and read as "0".
            return ""
        case _:
            return _changed(path) if values and stored != read else ""


def _difference_of_objects(stored: JsonObject, read: JsonObject, path: str, *, values: bool) -> str:
    lost = [name for name in stored if name not in read]
    if lost and not values:
        return _lost(f"{path}{lost[0]}")
    for name, value in stored.items():
        if name not in read:
            continue
        if found := difference(value, read[name], f"{path}{name}.", values=values):
            return found
    return ""


def _has_each_item(stored: list[JsonValue], read: list[JsonValue], *, values: bool) -> bool:
    """Whether each stored item is read, at any position. Each process has another order for a set."""
    for item, at_same_position in zip(stored, read, strict=True):
        # The same position is tried first, or a list in its usual order would take quadratic time.
        if not difference(item, at_same_position, values=values):
            continue
        if all(difference(item, other, values=values) for other in read):
            return False
    return True


def _lost(path: str) -> str:
    return f"the recorded {path} is no longer read"


def _changed(path: str) -> str:
    return f"the recorded {path.removesuffix('.') or 'value'} is now read as something else"


def _drop_omitted(complete: JsonValue, given: JsonValue) -> None:
    """Delete from ``complete``, at any depth, the fields that are None and are not in ``given``."""
    if complete == given:
        return
    if isinstance(complete, dict) and isinstance(given, dict):
        for name, value in list(complete.items()):
            if name in given:
                _drop_omitted(value, given[name])
            elif value is None:
                del complete[name]
    elif isinstance(complete, list) and isinstance(given, list):
        for item, given_item in zip(complete, given, strict=False):
            _drop_omitted(item, given_item)


# Which fields hold ids, by their names: ``payment_id``, ``loadBalancerIds``.


@lru_cache(maxsize=4_096)
def kind_of(field: str) -> str | None:
    """The kind of thing that a field with this name refers to, or None if it is not named like an id.

    Cached, because a call may be compared with the fields of all tools.
    """
    snake_case = _CAMEL.sub("_", field).replace("-", "_").lower()
    match = _ID_FIELD.fullmatch(snake_case)
    return match["kind"] if match else None


# I-JSON (RFC 7493): what every JSON parser reads alike, and how values outside it are represented.
#
# A model's arguments must be I-JSON; ``violation`` names the field that is not. Tool results need not be: a provider's
# 64-bit ids remain integers. ``canonical`` therefore has a form for every JSON value.


def canonical(value: JsonValue) -> bytes:
    """The canonical JSON of a value: RFC 8785.

    A value outside I-JSON has no RFC 8785 form. For it, this returns JSON with sorted keys, in which integers keep all
    digits, lone surrogates are escaped, and NaN and Infinity are written as such.
    """
    try:
        return _canonical(value).encode()
    except ValueError:
        return json.dumps(value, sort_keys=True, separators=(",", ":")).encode()


def _canonical(value: JsonValue) -> str:  # noqa: PLR0911 - one for each type of JSON
    """Serialise like the package ``rfc8785``, which is too slow: 1 s for 3 MB, and a workflow task fails after 2 s."""
    match value:
        case str():
            return encode_basestring(value) if len(value) < _LONG_TEXT else to_json(value).decode()
        case dict():
            # ASCII names have the same order in UTF-16, so they need not be encoded.
            is_ascii = "".join(value).isascii()
            names = sorted(value, key=None if is_ascii else _UTF_16)
            members = [f"{encode_basestring(name)}:{_canonical(value[name])}" for name in names]
            return "{" + ",".join(members) + "}"
        case list():
            return "[" + ",".join([_canonical(item) for item in value]) + "]"
        case bool():
            return "true" if value else "false"
        case int() if -MAX_INTEGER <= value <= MAX_INTEGER:
            return str(value)
        case float() if _SMALLEST <= abs(value) < _LARGEST:
            return repr(value).removesuffix(".0")
        case None:
            return "null"
        case _:
            return rfc8785.dumps(value).decode()


def violation(value: JsonValue, *, allows_large_numbers: bool = False) -> str | None:
    """The first field that is not I-JSON or nested too deeply, as ``path: reason``; None if the value is valid."""
    return _violation(value, (), math.inf if allows_large_numbers else MAX_INTEGER)


def depth_of(value: JsonValue) -> int:
    """How many arrays and objects are nested in a value, including itself."""
    depth = 0
    level = [value]
    while containers := [each for each in level if isinstance(each, _CONTAINERS)]:
        depth += 1
        level = [item for each in containers for item in (each.values() if isinstance(each, dict) else each)]
    return depth


def has_too_many_digits(number: int) -> bool:
    """Whether an integer could be written into a payload, but not be read from it."""
    return abs(number) >= _TOO_LONG


def well_formed(text: str) -> str:
    """The text with each lone surrogate, which UTF-8 can't encode, replaced by U+FFFD."""
    return text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def well_formed_texts(value: JsonValue, levels: int = MAX_DEPTH) -> JsonValue:
    """The JSON value with ``well_formed`` strings. Raises ``ValueError`` if it is nested deeper than ``levels``."""
    match value:
        case str():
            return value if _is_well_formed(value) else well_formed(value)
        case dict() | list() if levels == 0:
            raise ValueError(TOO_DEEP)
        case dict():
            return {str(well_formed_texts(name)): well_formed_texts(item, levels - 1) for name, item in value.items()}
        case list():
            return [well_formed_texts(item, levels - 1) for item in value]
        case _:
            return value


def leaves_in(value: JsonValue, field: str = "") -> Iterator[tuple[str, JsonValue]]:
    """Yield each string, number, boolean and null at any depth of a JSON value, after the name of its field.

    The items of a list have the name of that list. ``field`` is the name of ``value`` itself.
    """
    # With recursion, each leaf would pass through a generator for each level above it.
    pending = [(field, value)]
    while pending:
        name, item = pending.pop()
        if isinstance(item, dict):
            pending += reversed(item.items())
        elif isinstance(item, list):
            pending += zip(repeat(name), reversed(item))
        else:
            yield name, item


def map_leaves(value: JsonValue, change: Callable[[str, JsonValue], JsonValue], field: str = "") -> JsonValue:
    """The JSON value with each of its leaves changed. ``change`` gets a name and a leaf, as from ``leaves_in``."""
    if isinstance(value, dict):
        return {name: map_leaves(item, change, name) for name, item in value.items()}
    if isinstance(value, list):
        return [map_leaves(item, change, field) for item in value]
    return change(field, value)


def map_texts(value: JsonValue, change: Callable[[str], JsonValue]) -> JsonValue:
    """The JSON value with each of its strings changed; names stay as they are."""
    return map_leaves(value, lambda _field, leaf: change(leaf) if isinstance(leaf, str) else leaf)


def _violation(value: JsonValue, path: Sequence[str | int], max_integer: float) -> str | None:
    """Check a value that is at ``path`` in a call's arguments, and then its parts."""
    reason = _why_invalid(value, len(path), max_integer)
    if reason is not None:
        return f"{_shown_path(path)}: {reason}"
    match value:
        case dict():
            for name, item in value.items():
                if not _is_well_formed(name):
                    return f"{_shown_path(path)}: the name {name!a} contains a lone surrogate"
                if problem := _violation(item, (*path, name), max_integer):
                    return problem
        case list():
            for index, item in enumerate(value):
                if problem := _violation(item, (*path, index), max_integer):
                    return problem
        case _:
            pass
    return None


def _shown_path(path: Sequence[str | int]) -> str:
    fields = ".".join(map(str, path[:_MAX_FIELDS])) or "arguments"
    return fields if len(path) <= _MAX_FIELDS else f"{fields} …"


def _why_invalid(value: JsonValue, depth: int, max_integer: float) -> str | None:
    """Why a value is not I-JSON, without regard to its parts; None if it is."""
    match value:
        case bool():
            return None
        case int() | float():
            return _why_invalid_number(value, max_integer)
        case str() if not _is_well_formed(value):
            return f"{value[:_MAX_SHOWN]!a} contains a lone surrogate, which is not valid in JSON"
        case dict() | list() if depth >= MAX_DEPTH:
            return TOO_DEEP
        case _:
            return None


def _why_invalid_number(value: float, max_integer: float) -> str | None:
    if isinstance(value, float) and not math.isfinite(value):
        return f"{value} is not a JSON number"
    is_read_as_integer = isinstance(value, int) or abs(value) < _EXPONENT
    if is_read_as_integer and abs(value) > max_integer:
        return f"{_shown_number(value)} is beyond 2^53-1, the largest integer that JSON represents exactly"
    if isinstance(value, int) and has_too_many_digits(value):
        return TOO_MANY_DIGITS
    return None


def _shown_number(number: float) -> str:
    # Python refuses to format integers with thousands of digits.
    if isinstance(number, int) and number.bit_length() > 4 * _MAX_SHOWN:
        return f"an integer of {number.bit_length()} bits"
    return str(number)


def _is_well_formed(text: str) -> bool:
    return text.isascii() or _SURROGATE.search(text) is None
