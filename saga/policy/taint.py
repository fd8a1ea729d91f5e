"""Taint follows values: once a session has read third parties' text, a sensitive value needs a trusted source.

A model can't be asked where it took a value from. So the value is looked for, as whole words, in what the user wrote
and trusted tools returned. Every other value counts as a third party's, also one that appears nowhere: spelling or
encoding it differently gains an attacker nothing.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence

from pydantic import JsonValue

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.ownership import fields_of

MAX_KEPT = 20_000
"""Characters that a session keeps of the user's text, and as many of trusted and of untrusted results."""

_USER = "the user"
_MAX_SHOWN, _MAX_DOUBTS = 200, 10
_WORD = re.compile(r"""[^\s"'`<>()\[\]{},;|\u2018\u2019\u201c\u201d]+""")
_SCHEME = re.compile(r"^https?://", re.IGNORECASE)
_LINK = re.compile(r"://|\w@\w|\w[.\u3002\uff0e\uff61][^\W\d_]{2}|\d(\.\d{1,3}){3}")


class Passage(Frozen):
    """Text that a session has read, as normalized words; ``source`` is the user, or a tool's name."""

    source: str
    trusted: bool
    words: str


def said_by_user(text: str) -> Passage:
    """A user's message."""
    return Passage(source=_USER, trusted=True, words=_words(text))


def passages_of(
    tool: AnyTool, args: JsonValue, result: JsonValue, known: Sequence[Passage], *, tainted: bool
) -> list[Passage]:
    """The trusted and the untrusted part of a call's result."""
    # A tool may echo or transform its arguments, so its result is no more reliable than they are.
    trusted = tool.trusted_fields is None and not tool.untrusted_output
    trusted = trusted and not (tainted and any(not _is_trusted(value, known) for value in _chosen(tool, args)))
    fields = _outermost(result, tool.trusted_fields) if tool.trusted_fields else set[tuple[int, str]]()
    parts: dict[bool, dict[str, None]] = {}
    for path, value in _leaves(result):
        parts.setdefault(trusted or not fields.isdisjoint(enumerate(path)), {})[_words(value)] = None
    return [Passage(source=tool.name, trusted=part, words=" | ".join(values)) for part, values in parts.items()]


def newest(passages: Iterable[Passage]) -> tuple[Passage, ...]:
    """The passages that a session keeps. A value whose source it has forgotten needs an approval."""
    used, kept = Counter[tuple[bool, bool]](), list[Passage]()
    for passage in dict.fromkeys(reversed([*passages])):
        kind = passage.source == _USER, passage.trusted
        if (room := MAX_KEPT - used[kind]) > 0:
            words = passage.words if len(passage.words) <= room else passage.words[:room].rpartition(" ")[0]
            kept.append(passage.model_copy(update={"words": words}))
            used[kind] += len(passage.model_dump_json())
    return tuple(reversed(kept))


def sources_of(tool: AnyTool, args: JsonObject, known: Sequence[Passage]) -> list[Passage]:
    """Of the passages, only the words that the verdict on this call depends on."""
    sources = ((value, _source_of(value, known)) for _, value in _sensitive_values(tool, args))
    return [source.model_copy(update={"words": _words(value)}) for value, source in sources if source]


def untrusted_values(tool: AnyTool, args: JsonObject, known: Sequence[Passage]) -> tuple[str, ...]:
    """Where each sensitive value without a trusted source comes from, for the person who is asked."""
    origins: dict[str, None] = {}
    for field, value in _sensitive_values(tool, args):
        source = _source_of(value, known)
        if source is None or not source.trusted:
            origin = f"an untrusted result of {source.source}" if source else "neither the user nor a trusted tool"
            origins[f"{field} {value[:_MAX_SHOWN]!r} comes from {origin}"] = None
            if len(origins) == _MAX_DOUBTS:
                break
    return tuple(origins)


def _sensitive_values(tool: AnyTool, args: JsonObject) -> Iterator[tuple[str, str]]:
    """The values of the sensitive arguments, and the links and e-mail addresses in all others."""
    if tool.sensitive is None:
        return
    for path, value in (*_leaves(args, sensitive=tool.sensitive), *_chosen_keys(tool, args)):
        if any(field in tool.sensitive for field in path):
            yield ".".join(path), value
        else:
            yield from ((".".join(path), word) for word in _WORD.findall(value) if _LINK.search(word))


def _chosen(tool: AnyTool, args: JsonValue) -> list[str]:
    """All that the caller has written in the arguments."""
    return [text for _, text in (*_leaves(args), *_chosen_keys(tool, args))]


def _chosen_keys(tool: AnyTool, args: JsonValue) -> list[tuple[tuple[str, ...], str]]:
    """The keys of mappings in the arguments. Unlike the names of fields, they are the caller's text."""
    nested = [(path, key) for path, key in _keys(args) if path]
    return [(path, key) for path, key in nested if not any(key in names for names in fields_of(tool.args))]


def _outermost(result: JsonValue, fields: Collection[str]) -> set[tuple[int, str]]:
    """Each field with its least depth. Further inside, a third party may have chosen the name, as a mail's header."""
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
    """The first passage with a value; a trusted one, if there is any."""
    words = _words(value)
    sources = [passage for passage in known if words and f" {words} " in f" {passage.words} "]
    return min(sources, key=lambda passage: not passage.trusted, default=None)


def _is_trusted(value: str, known: Sequence[Passage]) -> bool:
    source = _source_of(value, known)
    return source is not None and source.trusted


def _words(text: str) -> str:
    """Without what a model changes in good faith: case, the punctuation around a word, and a link's scheme."""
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
