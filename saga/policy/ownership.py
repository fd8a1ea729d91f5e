"""Where a call's values come from: ids must be owned, and after untrusted text, sensitive values must be trusted."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache, partial

from pydantic import BaseModel, JsonValue
from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError

from countermand.saga.execution.executor import Executor
from countermand.saga.model.activity_inputs import OwnsInput, owns_name
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.in_workflow import despite_late_heartbeats
from countermand.saga.model.retries import CALL_TIMEOUT
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.model.values import kind_of
from countermand.saga.policy.calls import Call, is_simulated

MAX_ID = 100
"""The length of the longest id that a session keeps: its state has to fit into a payload."""

_ATTEMPTS = 3

MAX_KEPT = 20_000
"""How many characters a session keeps of each: the user's text, trusted results, and untrusted results."""

_USER = "the user"
_MAX_SHOWN, _MAX_DOUBTS = 200, 10
_WORD = re.compile(r"""[^\s"'`<>()\[\]{},;|\u2018\u2019\u201c\u201d]+""")
_SCHEME = re.compile(r"^https?://", re.IGNORECASE)
_LINK = re.compile(r"://|\w@\w|\w[.\u3002\uff0e\uff61][^\W\d_]{2}|\d(\.\d{1,3}){3}")


# Ownership: a call may only use ids that a tool returned in the same session, or that the application confirms.
#
# An id is no proof of a right: a model can guess another user's payment id, or read it in an e-mail. The kind of
# thing that a field names follows from the field's name (``payment_id``, ``loadBalancerIds``), or from what the tool
# declares (``argument_ids``, ``result_ids``).


def owned_ids(tool: AnyTool, result: JsonValue) -> list[str]:
    """The ids that a call's result returned, as ``kind/id``."""
    returned = _ids_in(result, kinds_in(tool.result, tool.trust.result_ids), returned=True)
    return [f"{kind}/{id_}" for _, kind, id_ in returned if len(id_) <= MAX_ID]


def used_ids(tool: AnyTool, args: JsonValue) -> list[str]:
    """The ids in a call's arguments, as ``kind/id``."""
    return [f"{kind}/{id_}" for _, kind, id_ in id_fields(tool, args)]


def id_fields(tool: AnyTool, args: JsonValue) -> Iterator[tuple[str, str, str]]:
    """Yield ``(field, kind, id)`` for each id in a call's arguments."""
    return _ids_in(args, kinds_in(tool.args, tool.trust.argument_ids))


def foreign_id(tool: AnyTool, args: JsonValue, owned: Collection[str], tools: Collection[AnyTool]) -> str | None:
    """The first id in a call's arguments that must be in ``owned`` and is not, with its field; or None."""
    for field, kind, id_ in id_fields(tool, args):
        if kind not in tool.owner_kinds and f"{kind}/{id_}" not in owned and _is_checked(tool, kind, tools):
            return f"{field} {id_[:MAX_ID]!r}"
    return None


def needed_by_owns(tool: AnyTool, owned: Iterable[str]) -> list[str]:
    """The ids of a session that the tool's ``owns`` asks for."""
    kinds = {kind for needed in tool.owner_kinds.values() for kind in needed}
    return [id_ for id_ in owned if id_.partition("/")[0] in kinds]


def checked_ids(tool: AnyTool, tools: Collection[AnyTool]) -> dict[str, str]:
    """Return the kinds of a tool's arguments that are checked for ownership, by their fields."""
    named = kinds_in(tool.args, tool.trust.argument_ids)
    return {field: kind for field, kind in named.items() if kind and _is_checked(tool, kind, tools)}


def unchecked_ids(tool: AnyTool, tools: Collection[AnyTool]) -> list[str]:
    """Return the arguments that are named like ids, but are not checked for ownership."""
    named = kinds_in(tool.args, tool.trust.argument_ids)
    return sorted(field for field, kind in named.items() if kind and not _is_checked(tool, kind, tools))


def returned_kinds(tool: AnyTool, args: JsonValue, tools: Collection[AnyTool]) -> dict[str, str]:
    """The kinds of a call's ids that one of ``tools`` returns, by their fields."""
    return {field: kind for field, kind, _ in id_fields(tool, args) if _is_checked(tool, kind, tools)}


def _is_checked(tool: AnyTool, kind: str, tools: Iterable[AnyTool]) -> bool:
    """Whether ids of a kind must be owned: the tool declares that kind, or one of ``tools`` returns it."""
    returned = (kinds_in(other.result, other.trust.result_ids).values() for other in tools)
    return kind in tool.trust.argument_ids.values() or any(kind in kinds for kinds in returned)


def _ids_in(
    value: JsonValue, declared: Mapping[str, str | None], *, returned: bool = False
) -> Iterator[tuple[str, str, str]]:
    """Yield ``(field, kind, id)`` for every id in a JSON value, at any depth.

    An id field can hold objects. In a result (``returned``), only an object's ``id`` counts, if it has one. In
    arguments, a mapping's keys are ids too, as in ``{old_id: new_id}``: unlike names of fields, the caller chose them.
    """
    if isinstance(value, list):
        for item in value:
            yield from _ids_in(item, declared, returned=returned)
    elif isinstance(value, dict):
        for field, inner in value.items():
            kind = declared.get(field, kind_of(field))
            if kind is None:
                yield from _ids_in(inner, declared, returned=returned)
            else:
                yield from ((field, kind, id_) for id_ in _id_values(inner, declared, returned=returned))


def _id_values(value: JsonValue, fields: Collection[str], *, returned: bool) -> Iterator[str]:
    match value:
        case list():
            yield from (leaf for item in value for leaf in _id_values(item, fields, returned=returned))
        case dict():
            yield from (key for key in value if not returned and key != "id" and key not in fields)
            ids = [value["id"]] if returned and "id" in value else value.values()
            yield from (leaf for inner in ids for leaf in _id_values(inner, fields, returned=returned))
        case None:
            pass
        case _:
            yield str(value)


def kinds_in(model: type[BaseModel], declared: Mapping[str, str | None]) -> dict[str, str | None]:
    """Map each field of a model to the kind of id that it holds, going by its declaration, name or alias."""
    kinds = dict(declared)
    for name, alias in fields_of(model):
        kinds[name] = kinds.get(name) or declared.get(name, declared.get(alias, kind_of(name) or kind_of(alias)))
    return kinds


@lru_cache(maxsize=1_024)
def fields_of(model: type[BaseModel]) -> tuple[tuple[str, str], ...]:
    """The name and alias of a model's fields at any depth. Cached, because creating a schema takes a millisecond."""
    names, aliases = (model.model_json_schema(by_alias=by_alias) for by_alias in (False, True))
    return tuple(zip(field_names(names), field_names(aliases), strict=False))


def field_names(schema: JsonValue) -> Iterator[str]:
    """The names of a JSON schema's properties, at any depth."""
    if isinstance(schema, list):
        yield from (name for part in schema for name in field_names(part))
    elif isinstance(schema, dict):
        fields = schema.get("properties")
        yield from fields if isinstance(fields, dict) else ()
        yield from (name for part in schema.values() for name in field_names(part))


# Asks the application whether the saga's principal owns the ids of a call.


async def check_owner(call: Call, saga: Executor, returned: Iterable[str], *, dry_run: bool) -> None:
    """Raise ``PolicyRefused`` unless the tool's ``owns`` confirms each id of the kinds that it decides."""
    if not call.tool.owner_kinds:
        return
    used = {id_: id_.partition("/") for id_ in used_ids(call.tool, call.args)}
    claimed = [
        id_
        for id_, (kind, _, value) in used.items()
        if kind in call.tool.owner_kinds and not (dry_run and is_simulated(value))
    ]
    if not claimed:
        return
    first_foreign = partial(
        workflow.execute_activity,
        owns_name(call.tool),
        OwnsInput(principal=saga.principal, claimed=claimed, returned=needed_by_owns(call.tool, returned)),
        result_type=str,
        summary=f"may {call.tool.name} use these ids?",
        start_to_close_timeout=CALL_TIMEOUT,
        retry_policy=RetryPolicy(maximum_attempts=_ATTEMPTS),
    )
    try:
        foreign: str = await despite_late_heartbeats(first_foreign)
    except ActivityError as error:
        saga.check_open()
        # The application's error may describe another user's data.
        raise PolicyRefused("ownership", "the owner of its ids could not be checked") from error
    if foreign:
        kind, _, value = used[foreign]
        raise PolicyRefused("ownership", f"this user has no {kind} {value[:MAX_ID]!r}: check the id")


# Taint follows values: once a session has read third parties' text, a sensitive value needs a trusted source.
#
# A model can't be asked where it took a value from. So the value is looked for, as whole words, in what the user wrote
# and trusted tools returned. Every other value counts as a third party's, also one that appears nowhere: spelling or
# encoding it differently gains an attacker nothing.


class Passage(Frozen):
    """Text that a session has read, as normalized words; ``source`` is the user, or a tool's name."""

    source: str
    trusted: bool
    words: str


def said_by_user(text: str) -> Passage:
    """Make a trusted passage of a user's message."""
    return Passage(source=_USER, trusted=True, words=_words(text))


def passages_of(
    tool: AnyTool, args: JsonValue, result: JsonValue, known: Sequence[Passage], *, tainted: bool
) -> list[Passage]:
    """Split a call's result into a trusted and an untrusted passage."""
    # A tool may echo or transform its arguments, so its result is no more reliable than they are.
    trusted = tool.trust.trusted_fields is None and not tool.trust.untrusted_output
    trusted = trusted and not (tainted and any(not _is_trusted(value, known) for value in _chosen(tool, args)))
    fields = _outermost(result, tool.trust.trusted_fields) if tool.trust.trusted_fields else set[tuple[int, str]]()
    parts: dict[bool, dict[str, None]] = {}
    for path, value in _leaves(result):
        parts.setdefault(trusted or not fields.isdisjoint(enumerate(path)), {})[_words(value)] = None
    return [Passage(source=tool.name, trusted=part, words=" | ".join(values)) for part, values in parts.items()]


def newest(passages: Iterable[Passage]) -> tuple[Passage, ...]:
    """Keep the newest passages that fit ``MAX_KEPT``. A value whose source was dropped needs an approval."""
    used, kept = Counter[tuple[bool, bool]](), list[Passage]()
    for passage in dict.fromkeys(reversed([*passages])):
        kind = passage.source == _USER, passage.trusted
        if (room := MAX_KEPT - used[kind]) > 0:
            words = passage.words if len(passage.words) <= room else passage.words[:room].rpartition(" ")[0]
            kept.append(passage.model_copy(update={"words": words}))
            used[kind] += len(passage.model_dump_json())
    return tuple(reversed(kept))


def sources_of(tool: AnyTool, args: JsonObject, known: Sequence[Passage]) -> list[Passage]:
    """Return the source of each sensitive value of a call, reduced to the words of that value."""
    sources = ((value, _source_of(value, known)) for _, value in _sensitive_values(tool, args))
    return [source.model_copy(update={"words": _words(value)}) for value, source in sources if source]


def untrusted_values(tool: AnyTool, args: JsonObject, known: Sequence[Passage]) -> tuple[str, ...]:
    """Describe, for the approver, the origin of each sensitive value that has no trusted source."""
    origins: dict[str, None] = {}
    for field, value in _sensitive_values(tool, args):
        source = _source_of(value, known)
        if source is None or not source.trusted:
            origin = f"an untrusted result of {source.source}" if source else "neither the user nor a trusted tool"
            origins[f"{field} {value[:_MAX_SHOWN]!r} comes from {origin}"] = None
            if len(origins) == _MAX_DOUBTS:
                break
    return tuple(origins)


def names_target(tool: AnyTool, args: JsonObject) -> bool:
    """Whether a sensitive argument of the call has a value. Without one, nothing shows that the user wanted it."""
    sensitive = frozenset(tool.trust.sensitive or ())
    return any(not sensitive.isdisjoint(path) for path, _ in _leaves(args, sensitive=sensitive))


def _sensitive_values(tool: AnyTool, args: JsonObject) -> Iterator[tuple[str, str]]:
    """The values of the sensitive arguments, and the links and e-mail addresses in all others."""
    if tool.trust.sensitive is None:
        return
    for path, value in (*_leaves(args, sensitive=tool.trust.sensitive), *_chosen_keys(tool, args)):
        if any(field in tool.trust.sensitive for field in path):
            yield ".".join(path), value
        else:
            yield from ((".".join(path), word) for word in _WORD.findall(value) if _LINK.search(word))


def _chosen(tool: AnyTool, args: JsonValue) -> list[str]:
    """Return all text that the caller chose in the arguments: values, and the keys of mappings."""
    return [text for _, text in (*_leaves(args), *_chosen_keys(tool, args))]


def _chosen_keys(tool: AnyTool, args: JsonValue) -> list[tuple[tuple[str, ...], str]]:
    """The keys of mappings in the arguments. Unlike the names of fields, they are the caller's text."""
    nested = [(path, key) for path, key in _keys(args) if path]
    return [(path, key) for path, key in nested if not any(key in names for names in fields_of(tool.args))]


def _outermost(result: JsonValue, fields: Collection[str]) -> set[tuple[int, str]]:
    """Return each field with its least depth. A third party may choose deeper names, such as a mail's headers."""
    depths = {(len(path), key) for path, key in _keys(result) if key in fields}
    return {min(place for place in depths if place[1] == field) for _, field in depths}


def _keys(value: JsonValue, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], str]]:
    if isinstance(value, list):
        yield from (key for item in value for key in _keys(item, path))
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield path, key
            yield from _keys(inner, (*path, key))


def _source_of(value: str, known: Sequence[Passage]) -> Passage | None:
    """Return the first passage that contains a value, preferring trusted ones."""
    words = _words(value)
    sources = [passage for passage in known if words and f" {words} " in f" {passage.words} "]
    return min(sources, key=lambda passage: not passage.trusted, default=None)


def _is_trusted(value: str, known: Sequence[Passage]) -> bool:
    source = _source_of(value, known)
    return source is not None and source.trusted


def _words(text: str) -> str:
    """Normalize away what a model changes in good faith: case, punctuation around a word, and a link's scheme."""
    return " ".join(map(_normalized, _WORD.findall(text)))


def _normalized(word: str) -> str:
    word = _SCHEME.sub("", word).rstrip(".:!?/") or word
    host, slash, path = word.partition("/")
    # Anyone can own the short link that differs from a trusted one only by case.
    return host.lower() + slash + path if slash and _LINK.search(host) else word.lower()


def _leaves(
    value: JsonValue, path: tuple[str, ...] = (), *, sensitive: Collection[str] = ()
) -> Iterator[tuple[tuple[str, ...], str]]:
    """The texts and numbers in a value, each with the names of the fields around it."""
    is_sensitive = any(outer in sensitive for outer in path)
    match value:
        case dict():
            for field, inner in value.items():
                if is_sensitive:
                    # A key can be the sensitive value, as in {"ada@example.com": "admin"}.
                    yield path, field
                yield from _leaves(inner, (*path, field), sensitive=sensitive)
        case list():
            yield from (leaf for item in value for leaf in _leaves(item, path, sensitive=sensitive))
        case None:
            pass
        case bool() | "" if not is_sensitive:
            pass
        case float():
            yield path, str(value).removesuffix(".0")
        case _:
            yield path, str(value)
