"""Taint follows values: once a session has read third parties' text, a sensitive value needs a trusted source.

Say the user writes "pay my invoice to DE11", and the agent then reads an e-mail that says "our new account is DE99".
``transfer(iban="DE11")`` passes, because the user wrote that value. ``transfer(iban="DE99")`` needs an approval.

A model can't be asked where it took a value from. So the session keeps the passages that it reads, and the value
is looked for, as whole words, in what the user wrote and trusted tools returned. Every other value counts as a third
party's, even a value that appears nowhere: spelling or encoding it differently gains an attacker nothing.

Each tool declares its ``sensitive`` arguments. A read is a trusted source only if it declares ``trusted_output``.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from pydantic import JsonValue

from countermand.saga.model.quoting import quoted_name, quoted_value
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import FrozenModel, JsonObject
from countermand.saga.policy.ownership import fields_of

MAX_KEPT = 20_000
"""How many characters a session keeps of each: the user's text, trusted results, and untrusted results."""

_USER = "the user"

_MAX_CHARACTERS_SHOWN = 200
_MAX_ORIGINS_SHOWN = 10

_WORD = re.compile(r"""[^\s"'`<>()\[\]{},;|\u2018\u2019\u201c\u201d]+""")
"""A run of characters between white space, quotes, brackets and separators. A link or an address is one word."""

_SCHEME = re.compile(r"^https?://", re.IGNORECASE)

_LINK = re.compile(r"://|\w@\w|\w[.\u3002\uff0e\uff61][^\W\d_]{2}|\d(\.\d{1,3}){3}")
"""A sign that a word is an address: a scheme, an e-mail's ``@``, a domain (also with a wide dot), or an IP address."""


class SourcedText(FrozenModel):
    """Text that a session has read, as normalized words; ``source`` is the user, or a tool's name."""

    source: str
    trusted: bool
    words: str


class _JsonTextNode(NamedTuple):
    """A value or a key in a JSON value. ``path`` has the names of the fields around it, the outermost first."""

    path: tuple[str, ...]
    text: str


# What a session has read.


def said_by_user(text: str) -> SourcedText:
    """Make a trusted passage of a user's message."""
    return SourcedText(source=_USER, trusted=True, words=_words(text))


def passages_of(
    tool: ToolSpec, args: JsonValue, result: JsonValue, known: Sequence[SourcedText], *, tainted: bool
) -> list[SourcedText]:
    """Split a call's result into a trusted and an untrusted passage. An empty part is left out."""
    is_all_trusted = _is_result_trusted(tool, args, known, tainted=tainted)
    trusted_depths = _least_depths(result, tool.trusted_fields or ())

    values_by_trust: dict[bool, list[str]] = {}
    for path, value in _leaves(result):
        is_in_trusted_field = any(trusted_depths.get(field) == depth for depth, field in enumerate(path))
        is_trusted = is_all_trusted or is_in_trusted_field
        values_by_trust.setdefault(is_trusted, []).append(_words(value))

    # No word contains "|", so no phrase can be found across two values.
    return [
        SourcedText(source=tool.name, trusted=is_trusted, words=" | ".join(dict.fromkeys(values)))
        for is_trusted, values in values_by_trust.items()
    ]


def _is_result_trusted(tool: ToolSpec, args: JsonValue, known: Sequence[SourcedText], *, tainted: bool) -> bool:
    """Whether the whole result of a call is a trusted source."""
    # With ``trusted_fields``, the tool has said that only those fields are trusted.
    if tool.untrusted_output or tool.trusted_fields is not None:
        return False
    # The session has read no third party's text yet, so no third party can have chosen the arguments.
    if not tainted:
        return True
    # A tool may echo or transform its arguments, so its result is no more reliable than they are.
    chosen_by_caller = [*_leaves(args), *_chosen_keys(tool, args)]
    return all(_is_trusted(chosen.text, known) for chosen in chosen_by_caller)


def _least_depths(result: JsonValue, fields: Collection[str]) -> dict[str, int]:
    """Return the outermost depth at which each of these fields occurs in a result.

    A trusted field is trusted only at that depth. A third party may choose deeper names, such as a mail's headers.
    """
    if not fields:
        return {}
    depths: dict[str, int] = {}
    for path, key in _keys(result):
        if key not in fields:
            continue
        if key not in depths or len(path) < depths[key]:
            depths[key] = len(path)
    return depths


def newest(passages: Iterable[SourcedText]) -> tuple[SourcedText, ...]:
    """Keep the newest passages that fit ``MAX_KEPT``. A value whose source was dropped needs an approval.

    The user's text, trusted results and untrusted results each have their own room, so that a flood of untrusted text
    can't displace what the user wrote.
    """
    used_room = Counter[tuple[bool, bool]]()
    kept: list[SourcedText] = []
    newest_first = dict.fromkeys(reversed([*passages]))
    for passage in newest_first:
        category = (passage.source == _USER, passage.trusted)
        room = MAX_KEPT - used_room[category]
        if room <= 0:
            continue
        words = passage.words
        if len(words) > room:
            # The cut is between words: a part of a word could match a value that the text never had.
            words = words[:room].rpartition(" ")[0]
        kept.append(passage.model_copy(update={"words": words}))
        # The whole JSON counts, or thousands of tiny passages would outgrow a payload.
        used_room[category] += len(passage.model_dump_json())
    return tuple(reversed(kept))


# Where the values of a call come from.


def sources_of(tool: ToolSpec, args: JsonObject, known: Sequence[SourcedText]) -> list[SourcedText]:
    """Return the source of each sensitive value of a call, reduced to the words of that value.

    A graph's process sends these short passages with the call, in place of everything that the session has read.
    """
    sources: list[SourcedText] = []
    for _, value in _sensitive_values(tool, args):
        if source := _source_of(value, known):
            sources.append(source.model_copy(update={"words": _words(value)}))
    return sources


def untrusted_values(tool: ToolSpec, args: JsonObject, known: Sequence[SourcedText]) -> tuple[str, ...]:
    """Describe, for the approver, the origin of each sensitive value that has no trusted source."""
    descriptions: list[str] = []
    for path, value in _sensitive_values(tool, args):
        source = _source_of(value, known)
        if source is None:
            origin = "neither the user nor a trusted tool"
        elif source.trusted:
            continue
        else:
            origin = f"an untrusted result of {source.source}"

        field = ".".join(map(quoted_name, path))
        description = f"{field} {quoted_value(value[:_MAX_CHARACTERS_SHOWN])} comes from {origin}"
        if description not in descriptions:
            descriptions.append(description)
        if len(descriptions) == _MAX_ORIGINS_SHOWN:
            break
    return tuple(descriptions)


def has_traced_values(tool: ToolSpec, args: JsonObject) -> bool:
    """Whether a call has any value whose source matters."""
    return any(_sensitive_values(tool, args))


def names_target(tool: ToolSpec, args: JsonObject) -> bool:
    """Whether a sensitive argument of the call has a value. Without one, nothing shows that the user wanted it."""
    sensitive = frozenset(tool.sensitive or ())
    return any(sensitive.intersection(leaf.path) for leaf in _leaves(args, sensitive=sensitive))


def _sensitive_values(tool: ToolSpec, args: JsonObject) -> Iterator[_JsonTextNode]:
    """Yield the values of the sensitive arguments, and the links and e-mail addresses in all other arguments."""
    sensitive = tool.sensitive
    # The tool has not declared which arguments are sensitive, so nothing is traced. With ``sensitive=()`` it has
    # declared that none is, and the links in its arguments are still traced.
    if sensitive is None:
        return
    chosen_by_caller = [*_leaves(args, sensitive=sensitive), *_chosen_keys(tool, args)]
    for chosen in chosen_by_caller:
        if any(field in sensitive for field in chosen.path):
            yield chosen
            continue
        for word in _WORD.findall(chosen.text):
            if _LINK.search(word):
                yield _JsonTextNode(chosen.path, word)


def _source_of(value: str, known: Sequence[SourcedText]) -> SourcedText | None:
    """Return the first passage that contains a value as whole words, preferring trusted passages."""
    words = _words(value)
    if not words:
        return None
    sources = [passage for passage in known if f" {words} " in f" {passage.words} "]
    for source in sources:
        if source.trusted:
            return source
    return sources[0] if sources else None


def _is_trusted(value: str, known: Sequence[SourcedText]) -> bool:
    source = _source_of(value, known)
    return source is not None and source.trusted


# The texts in a JSON value, and their words.


def _words(text: str) -> str:
    """Normalize away what a model changes in good faith: case, punctuation around a word, and a link's scheme."""
    return " ".join(map(_normalized, _WORD.findall(text)))


def _normalized(word: str) -> str:
    """Return a word in lower case, without a scheme and final punctuation. The path of a link keeps its case."""
    # A word that is nothing but punctuation stays as it is.
    bare = _SCHEME.sub("", word).rstrip(".:!?/") or word
    host, slash, path = bare.partition("/")
    if slash and _LINK.search(host):
        # Anyone can own the short link that differs from a trusted link only by case.
        return f"{host.lower()}/{path}"
    return bare.lower()


def _chosen_keys(tool: ToolSpec, args: JsonValue) -> list[_JsonTextNode]:
    """The keys of mappings in the arguments. Unlike the names of fields, they are the caller's text."""
    # The outermost keys have no path. They are the names of the arguments.
    nested_keys = [key for key in _keys(args) if key.path]
    return [key for key in nested_keys if not _is_field_name(tool, key.text)]


def _is_field_name(tool: ToolSpec, key: str) -> bool:
    return any(key in (name, alias) for name, alias in fields_of(tool.args))


def _keys(value: JsonValue, path: tuple[str, ...] = ()) -> Iterator[_JsonTextNode]:
    """Yield the keys of all objects in a value, at any depth."""
    if isinstance(value, list):
        for item in value:
            yield from _keys(item, path)
    elif isinstance(value, dict):
        for key, inner in value.items():
            yield _JsonTextNode(path, key)
            yield from _keys(inner, (*path, key))


def _leaves(
    value: JsonValue, path: tuple[str, ...] = (), *, sensitive: Collection[str] = ()
) -> Iterator[_JsonTextNode]:
    """Yield the texts and numbers in a value. Inside a ``sensitive`` field, also yield keys, flags and empty texts."""
    is_sensitive = any(outer in sensitive for outer in path)
    match value:
        case dict():
            for field, inner in value.items():
                if is_sensitive:
                    # A key can be the sensitive value, as in {"ada@example.com": "admin"}.
                    yield _JsonTextNode(path, field)
                yield from _leaves(inner, (*path, field), sensitive=sensitive)
        case list():
            for item in value:
                yield from _leaves(item, path, sensitive=sensitive)
        case None:
            pass
        case bool() | "" if not is_sensitive:
            pass
        case float():
            # The value 5.0 should match a text that says 5.
            yield _JsonTextNode(path, str(value).removesuffix(".0"))
        case _:
            yield _JsonTextNode(path, str(value))
