"""Detects and masks secrets and personal data: in texts, in URLs, and in the models of a tool.

Third parties choose these texts, so each function takes linear time. A pattern that may scan far must either succeed
there, or be unable to start again within what it has scanned. ``make fuzz`` checks that.
"""

import logging
import os
import re
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Annotated
from urllib.parse import unquote

from pydantic import AfterValidator, BaseModel, JsonValue

from countermand.saga.model.key_formats import find_keys

CARD_NUMBER = "[card number left out]"
SECRET = "[secret left out]"  # noqa: S105 - the placeholder, not a secret
ADDRESS = "[e-mail address left out]"

_SECRET_FIELDS = frozenset(
    {
        "password",
        "passphrase",
        "secret",
        "client_secret",
        "api_key",
        "private_key",
        "access_token",
        "card_number",
        "pan",
        "cvc",
        "cvv",
    }
)

# Numbers that follow each other and have enough digits for a card, unless they are part of an IBAN, of a
# hexadecimal id such as a saga's, or of a UUID (RFC 9562).
_NO_CARD = (
    r"\b[A-Z]{2}\d\d(?: \d{4})+"
    r"|\b(?=\d*[a-f])[0-9a-f]{32,}\b"
    r"|(?<!\d)[0-9a-f]{8}-[0-9a-f]{4}-[1-8][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12}\b"
)
_NUMBERS = re.compile(rf"(?P<no_card>{_NO_CARD})|\d(?:[ \u00a0-]?\d){{13,}}")
_GROUP = re.compile(r"\d+")
# ISO/IEC 7812: 14 to 19 digits with a payment network's prefix.
_CARD = re.compile(r"(?:[3-6]\d|2[2-7])\d{12,17}")
_CARD_GROUPS = ((4, 4, 4, 4, 3), (4, 4, 4, 4), (4, 6, 5), (4, 6, 4), *((length,) for length in range(14, 20)))
"""How a card number must be grouped to be recognized among other numbers."""
_SECRET = re.compile(
    r"-----BEGIN [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----.*?(?:-----END [A-Z0-9 ]*PRIVATE KEY(?: BLOCK)?-----|\Z)"
    r"|\b(?:sk|rk|pk)[-_](?:live_|test_|proj-|ant-)?[A-Za-z0-9_-]{16,}"
    r"|\b(?:whsec|gh[pousr]|github_pat|glpat|xox[abprs])[-_][A-Za-z0-9_-]{16,}"
    r"|\bAKIA[A-Z0-9]{16}\b|\bAIza[A-Za-z0-9_-]{35}|\b(?:npm|hf)_[A-Za-z0-9]{34,}"
    # A URL's user and password. The password may have a slash, unless it then looks like a port and a path.
    r"""|(?<=://)[^\s/:@\[]*+:(?:[^\s/]+|(?!\d+/)(?:(?!://)[^\s"'])+)(?=@)""",
    re.DOTALL,
)
# It also matches a header alone, so that the search continues after that word.
_JWT = re.compile(r"\beyJ[A-Za-z0-9_-]{8,}+(?P<claims>\.[A-Za-z0-9_-]{8,}+\.[A-Za-z0-9_-]*)?")
_BEARER = re.compile(r"(?i)\b(bearer |authorization\W{1,4}(?:basic|token|api-?key|negotiate) )[A-Za-z0-9._~+/=-]{8,}")
_NAME = (
    r"(?i:pass(?:word|wd|phrase)|secret|cv[cv]|(?:api|access|private|secret)[ _-]?key"
    r"|(?:api|access|auth|refresh|session|security)[ _-]?token)"
)
_ENDS_WITH_NAME = re.compile(rf"{_NAME}$")

# JSON within JSON has backslashes before its quotes.
_QUOTE = r"""\\{0,3}["']"""
_NOT_MASKED = rf"(?!(?:{_QUOTE})?\[(?:secret|card number) left out)"
# A text that was cut off has no closing quote.
_QUOTED = rf"(?P<quote>{_QUOTE})(?!(?P=quote))(?:\\.|[^\\\n])+?(?=(?P=quote)|\\?(?m:$))"
_WITHOUT_VALUE = rf"\g<name>\g<quote>{SECRET}"

# As in a URL's query, a connection string, a header or JSON.
_NAMED = re.compile(
    rf"(?P<name>(?:{_NAME}|[?&;](?i:token|pwd|sig|(?:x-amz-|x-goog-)?signature))(?:{_QUOTE})? ?[=:] ?)"
    rf"""{_NOT_MASKED}(?:{_QUOTED}|(?!{_QUOTE})[^\s"'&;,]+)"""
)
_CARD_TOKEN = re.compile(r"\b(?:tok|pm)_[A-Za-z0-9_]+")
_ADDRESS = re.compile(r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+")
_NAMES_A_SECRET = re.compile(r"(?:KEY|TOKEN|SECRET|PASSWORD)$")
_MIN_SECRET = 8
"""Shorter values of environment variables are not masked: they would match ordinary words."""

_silenced = ContextVar("silenced", default="")


def masked(text: str) -> str:
    """Mask card numbers (by the Luhn check), API keys, and values that follow a secret's name."""
    text = _NUMBERS.sub(_without_cards, text)
    text = _JWT.sub(lambda token: SECRET if token["claims"] else token[0], text)
    text = _SECRET.sub(SECRET, text)
    text = _BEARER.sub(rf"\1{SECRET}", text)
    return _NAMED.sub(_WITHOUT_VALUE, text)


def masked_json(value: JsonValue, name: str = "") -> JsonValue:
    """Mask all texts in a value, and the fields that have a secret's name."""
    return _masked_json(value, is_secret=bool(_ENDS_WITH_NAME.search(name)))


def _masked_json(value: JsonValue, *, is_secret: bool) -> JsonValue:
    match value:
        case dict():
            return {field: masked_json(item, field) for field, item in value.items()}
        case list():
            return [_masked_json(item, is_secret=is_secret) for item in value]
        case str():
            return SECRET if is_secret else masked(value)
        case _:
            return value


Masked = Annotated[str, AfterValidator(masked)]
"""Text from a user, masked on validation."""


def masked_refusal(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Like ``masked``; also masks the secrets in environment variables, which a provider may repeat."""
    return masked(_without(_secrets_in(environment), text))


def masked_for_log(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Mask a text for logs and unexpected errors: like ``masked_refusal``, plus card tokens and addresses."""
    return _ADDRESS.sub(ADDRESS, _CARD_TOKEN.sub(SECRET, masked_refusal(text, environment)))


def _secrets_in(environment: Mapping[str, str]) -> list[str]:
    return [value for name, value in environment.items() if _NAMES_A_SECRET.search(name) and len(value) >= _MIN_SECRET]


def _without(secrets: Iterable[str], text: str) -> str:
    for secret in secrets:
        text = text.replace(secret, SECRET)
    return text


# The addresses of databases and servers, as errors show them.

_SCHEME = re.compile(r"[\w+.:-]*://")
_PARAMETER = re.compile(r"(?<![\w%])(?P<name>[\w%]++)\s*+=")
# The last three hold a whole connection string.
_SECRET_PARAMETER = re.compile(r"(?i)pass|pwd|secret|token|key|sig|auth|credential|odbc|dsn|conninfo")


def without_password(url: str) -> str:
    """Return a URL or a connection string with its credentials hidden.

    It may be invalid, so nothing shows where a password ends. This hides all up to the last ``@``, and all after the
    name of a secret parameter.
    """
    scheme = found[0] if (found := _SCHEME.match(url)) else ""
    rest = url.removeprefix(scheme)
    secrets = (found for found in _PARAMETER.finditer(rest) if _SECRET_PARAMETER.search(unquote(found["name"])))
    if secret := next(secrets, None):
        if "@" in rest[secret.end() :]:
            # The parameter may be a part of the user's password, or the "@" a part of the parameter.
            return f"{scheme}…"
        rest = f"{rest[: secret.end()]}…"
    user, at, host = rest.rpartition("@")
    has_credentials = ":" in user or (scheme and not user.startswith("/"))
    return f"{scheme}…@{host}" if at and has_credentials else scheme + rest


# Files that people commit. A secret there is published for good, so whatever may be one is masked.

_POSSIBLE_NAME = (
    rf"(?:{_NAME}|(?i:token|cookie|credentials?|authorization|signature|mnemonic|jwt|connection[_-]?string"
    r"|(?:secret|password|token|key)[_-]?(?:string|value|hash|confirmation|material)"
    r"|(?:account|app|auth|client|consumer|encryption|functions|license|master|signing|ssh|subscription)[_-]?key"
    r"|(?<![a-z])(?:pass|pwd?|pin|otp|auth|sessionid)))"
)
_ENDS_WITH_POSSIBLE_NAME = re.compile(rf"{_POSSIBLE_NAME}$")
# Not "authorization", which in a payment is an object with ids and amounts.
_CONTAINER = rf"(?:(?:{_NAME}|(?i:token|cookie|credential|(?:recovery|backup)[_-]?code))[sS]?|(?<![a-z])(?i:auth))"
_ENDS_WITH_CONTAINER = re.compile(rf"{_CONTAINER}$")
_LABEL = re.compile(r"[\w.-]{1,80}")

_VALUE_FIELD = rf"(?:{_QUOTE})?(?i:value)(?:{_QUOTE})?\s*+[=:]\s*+"
_OTHER_FIELD = rf"{_QUOTE}[\w-]++{_QUOTE} ?:"
_AFTER_NAME = (
    rf"(?:{_QUOTE})?[ \t]*+(?:=>|:=|[=:]|%3[Dd])[ \t]*+"  # name = value
    rf"|{_QUOTE},\s*+(?:{_VALUE_FIELD}|(?!{_OTHER_FIELD}))(?=b?{_QUOTE})"  # ("name", "value")
    r"|\r?\n *+value: "  # in YAML
    r"|>(?=[^<>]*+</)"  # <name>value</name>
)
_OPTION = rf"(?<![\w-])--[\w-]{{0,30}}?{_POSSIBLE_NAME} (?!-)|(?<!\S)(?:-u|--user) (?=[^\s:]*+:)"
_NAMED_IN_FILE = re.compile(
    rf"(?P<name>(?:{_POSSIBLE_NAME}(?:{_AFTER_NAME})|[?&](?:key|code)=|{_OPTION})(?:b(?={_QUOTE}))?+)"
    rf"""{_NOT_MASKED}(?:{_QUOTED}|[^\s"'\\&;,<>{{}}\[\]]+)"""
)
# These headers have several words: a scheme and its parameters, or a list of cookies.
_HEADER = re.compile(r"""(?i)((?:authorization|cookie): *+)(?:="[^"\n]*+"|[^\n"'\\])++""")
_USER_OF_URL = re.compile(r"""(?<=://)[^\s/@"']++(?=@)""")
_OPENING = re.compile(rf"{_CONTAINER}(?:{_QUOTE})? ?[=:] ?\w{{0,40}}[\[{{(](?!secret left out|card number left out)")
_BRACKET_OR_TEXT = re.compile(
    rf"(?P<opens>[\[{{(])|(?P<closes>[\]}})])"
    rf"|(?P<quote>{_QUOTE})(?P<text>(?:\\.|[^\\\n])*?)(?:(?P=quote)|\\?(?m:$))(?P<is_name> ?:)?"
)


def masked_for_file(value: JsonValue, name: str = "") -> JsonValue:
    """Mask a value for a file that goes into a repository.

    Masks what ``masked_refusal`` does, and also values that are only possibly secret, such as tokens and cookies.
    With the extra ``secrets``, it knows the keys of more providers.
    """
    return _FileMask(_secrets_in(os.environ)).field(name, value, in_container=False)


class _FileMask:
    """Masks the parts of one value. ``in_container`` is true below a name such as ``credentials``."""

    def __init__(self, known_secrets: Sequence[str]) -> None:
        self._known_secrets = known_secrets

    def field(self, name: str, value: JsonValue, *, in_container: bool) -> JsonValue:
        is_secret = bool(_ENDS_WITH_POSSIBLE_NAME.search(name))
        in_container = in_container or bool(_ENDS_WITH_CONTAINER.search(name))
        return self._value(value, is_secret=is_secret, in_container=in_container)

    def _value(self, value: JsonValue, *, is_secret: bool, in_container: bool) -> JsonValue:
        match value:
            case dict():
                return self._object(value, in_container=in_container)
            case list():
                return self._array(value, is_secret=is_secret, in_container=in_container)
            case str():
                return SECRET if is_secret or in_container else self._text(value)
            case int() if is_secret and not isinstance(value, bool):
                return 0
            case _:
                return value

    def _object(self, fields: Mapping[str, JsonValue], *, in_container: bool) -> JsonValue:
        # As in {"name": "Authorization", "value": ...}.
        labels = (item for name, item in fields.items() if name.lower().endswith(("name", "key", "header")))
        has_secret_value = any(map(_labels_a_secret, labels))
        result: dict[str, JsonValue] = {}
        for name, item in fields.items():
            is_that_value = has_secret_value and name.lower().endswith(("value", "values"))
            shown = self._text(name)
            if shown in result:
                shown = f"{shown} {len(result)}"
            result[shown] = self.field(name, item, in_container=in_container or is_that_value)
        return result

    def _array(self, items: Sequence[JsonValue], *, is_secret: bool, in_container: bool) -> JsonValue:
        result: list[JsonValue] = []
        # As in ["x-api-key", ...] and ["--password", ...].
        follows_label = False
        for item in items:
            result.append(self._value(item, is_secret=is_secret or follows_label, in_container=in_container))
            follows_label = _labels_a_secret(item)
        return result

    def _text(self, text: str) -> str:
        text = _without(self._known_secrets, text)
        text = _without_containers(text)
        text = _HEADER.sub(rf"\1{SECRET}", text)
        text = _USER_OF_URL.sub(SECRET, masked(text))
        text = _NAMED_IN_FILE.sub(_WITHOUT_VALUE, text)
        return without_keys(text)


def without_keys(text: str) -> str:
    """Mask the keys whose formats the extra ``secrets`` knows."""
    return _replaced(text, find_keys(text), SECRET)


def _labels_a_secret(value: JsonValue) -> bool:
    return isinstance(value, str) and bool(_LABEL.fullmatch(value) and _ENDS_WITH_POSSIBLE_NAME.search(value))


def _without_containers(text: str) -> str:
    """Mask the quoted values in ``"credentials": {...}``. A model gets a tool's result as such a text."""
    values: list[tuple[int, int]] = []
    position = 0
    while opening := _OPENING.search(text, position):
        position = opening.end()
        depth = 1
        while depth and (part := _BRACKET_OR_TEXT.search(text, position)):
            position = part.end()
            if part["opens"]:
                depth += 1
            elif part["closes"]:
                depth -= 1
            elif part["text"] and not part["is_name"]:
                values.append(part.span("text"))
        if depth:
            break
    return _replaced(text, values, SECRET)


def _replaced(text: str, spans: Iterable[tuple[int, int]], mask: str) -> str:
    """Replace parts of a text. Parts that overlap get one mask."""
    pieces: list[str] = []
    position = 0
    for start, end in sorted(spans):
        if start >= position:
            pieces += [text[position:start], mask]
        position = max(position, end)
    return "".join([*pieces, text[position:]])


# Logs of other packages, and the models of tools.


@contextmanager
def without_logs_of(package: str) -> Generator[None]:
    """Suppress a package's log records within this block, where they would show a secret. Other contexts still log."""
    # A logger's filter does not apply to its children.
    for name in [*logging.root.manager.loggerDict]:
        if name.partition(".")[0] == package:
            logging.getLogger(name).addFilter(_is_not_silenced)
    token = _silenced.set(package)
    try:
        yield
    finally:
        _silenced.reset(token)


def _is_not_silenced(record: logging.LogRecord) -> bool:
    return record.name.partition(".")[0] != _silenced.get()


@lru_cache(maxsize=256)
def secret_field(model: type[BaseModel]) -> str | None:
    """The first field, at any depth, that is secret by type (``SecretStr``) or by name; None if there is none."""
    return _secret_in(model.model_json_schema())


def _without_cards(match: re.Match[str]) -> str:
    text = match[0]
    if match["no_card"]:
        return text
    groups = [*_GROUP.finditer(text)]
    if _is_card(groups):
        return CARD_NUMBER
    lengths = tuple(len(group[0]) for group in groups)
    cards: list[tuple[int, int]] = []
    next_free = 0
    for first, group in enumerate(groups):
        if first < next_free:
            continue
        for grouping in _CARD_GROUPS:
            end = first + len(grouping)
            if lengths[first:end] == grouping and _is_card(groups[first:end]):
                cards.append((group.start(), groups[end - 1].end()))
                next_free = end
                break
    return _replaced(text, cards, CARD_NUMBER)


def _is_card(groups: Sequence[re.Match[str]]) -> bool:
    number = "".join(group[0] for group in groups)
    if not _CARD.fullmatch(number):
        return False
    digits = [*map(int, number)]
    # Luhn: double every second digit from the right, and add up the digits of each result.
    doubled = (sum(divmod(2 * digit, 10)) for digit in digits[-2::-2])
    return (sum(digits[-1::-2]) + sum(doubled)) % 10 == 0


def _secret_in(schema: JsonValue) -> str | None:
    if isinstance(schema, list):
        return next((secret for item in schema if (secret := _secret_in(item))), None)
    if not isinstance(schema, dict):
        return None
    fields = schema.get("properties")
    for name, field in fields.items() if isinstance(fields, dict) else ():
        if name.lower() in _SECRET_FIELDS or _is_secret(field):
            return name
    return next((secret for part in schema.values() if (secret := _secret_in(part))), None)


def _is_secret(field: JsonValue) -> bool:
    """Whether the schema has the format that pydantic and OpenAPI use for secrets, directly or nested."""
    if isinstance(field, list):
        return any(map(_is_secret, field))
    if not isinstance(field, dict):
        return False
    parts = (field.get("anyOf"), field.get("items"), field.get("additionalProperties"))
    return field.get("format") == "password" or any(map(_is_secret, parts))
