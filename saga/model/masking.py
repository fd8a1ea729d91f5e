"""Detects and masks secrets and personal data: in texts, and in the models of a tool."""

import logging
import os
import re
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Annotated

from pydantic import AfterValidator, BaseModel, JsonValue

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
    r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)"
    r"|\b(?:sk|rk|pk)[-_](?:live_|test_|proj-|ant-)?[A-Za-z0-9_-]{16,}"
    r"|\b(?:whsec|gh[pousr]|github_pat|glpat|xox[abprs])[-_][A-Za-z0-9_-]{16,}"
    r"|\bAKIA[A-Z0-9]{16}\b|\bAIza[A-Za-z0-9_-]{35}"
    r"|\beyJ[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]{8,}\.[A-Za-z0-9_-]*"
    r"|(?<=://)[^\s/:@]*:[^\s/@]+(?=@)",
    re.DOTALL,
)
_BEARER = re.compile(r"(?i)\b(bearer |authorization\W{1,4}basic )[A-Za-z0-9._~+/=-]{8,}")
_NAME = (
    r"(?i:pass(?:word|wd|phrase)|secret|cv[cv]|(?:api|access|private|secret)[ _-]?key"
    r"|(?:api|access|auth|refresh|session)[ _-]?token)"
)
# As in a URL's query, a connection string, a header or JSON. A value that is masked already stays.
_NAMED = re.compile(
    rf"""((?:{_NAME}|[?&]token|;(?i:pwd))\\?["']? ?[=:] ?)(?!\\?["']?\[(?:secret|card number) left out)"""
    r"""(?:(\\?["']).+?(?=\2)|[^\s"'&;,]+)"""
)
_SENSITIVE = r"(?i:token|cookie|credentials?|authorization|(?<![a-z])(?:pass|pwd|pin))"
_NAMED_IN_FILE = re.compile(rf"""({_SENSITIVE}\\?["']? ?[=:] ?\\?["']?)(?!\[secret|\[card)[^\s"'\\&;,{{}}\[\]]+""")
_CARD_TOKEN = re.compile(r"\b(?:tok|pm)_[A-Za-z0-9_]+")
_ADDRESS = re.compile(r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+")
_NAMES_A_SECRET = re.compile(r"(?:KEY|TOKEN|SECRET|PASSWORD)$")
_MIN_SECRET = 8
"""Shorter values of environment variables are not masked: they would match ordinary words."""

_silenced = ContextVar("silenced", default="")


def masked(text: str) -> str:
    """Mask card numbers (by the Luhn check), API keys, and values that follow a secret's name. Idempotent."""
    text = _BEARER.sub(rf"\1{SECRET}", _SECRET.sub(SECRET, _NUMBERS.sub(_without_cards, text)))
    return _NAMED.sub(rf"\1\2{SECRET}", text)


def masked_json(value: JsonValue, name: str = "") -> JsonValue:
    """Mask all texts in a value, and the fields that have a secret's name."""
    match value:
        case dict():
            return {field: masked_json(item, field) for field, item in value.items()}
        case list():
            return [masked_json(item, name) for item in value]
        case str():
            return SECRET if re.search(f"{_NAME}$", name) else masked(value)
        case _:
            return value


Masked = Annotated[str, AfterValidator(masked)]
"""Text from a user, masked on validation."""


def masked_refusal(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Like ``masked``; also masks the secrets in environment variables, which a provider may repeat."""
    for name, value in environment.items():
        if _NAMES_A_SECRET.search(name) and len(value) >= _MIN_SECRET:
            text = text.replace(value, SECRET)
    return masked(text)


def masked_for_file(value: JsonValue, name: str = "") -> JsonValue:
    """Mask a value for a file that goes into a repository.

    Masks what ``masked_refusal`` does, and also values that are only possibly secret, such as tokens and cookies.
    """
    match value:
        case dict():
            return {field: masked_for_file(item, field) for field, item in value.items()}
        case list():
            return [masked_for_file(item, name) for item in value]
        case str() | int() if not isinstance(value, bool) and re.search(f"(?:{_NAME}|{_SENSITIVE})$", name):
            return SECRET if isinstance(value, str) else 0
        case str():
            return _NAMED_IN_FILE.sub(rf"\1{SECRET}", masked_refusal(value))
        case _:
            return value


def masked_for_log(text: str, environment: Mapping[str, str] = os.environ) -> str:
    """Mask a text for logs and unexpected errors: like ``masked_refusal``, plus card tokens and addresses."""
    return _ADDRESS.sub(ADDRESS, _CARD_TOKEN.sub(SECRET, masked_refusal(text, environment)))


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
    text, groups = match[0], [*_GROUP.finditer(match[0])]
    if match["no_card"]:
        return text
    if _is_card(groups):
        return CARD_NUMBER
    kept, start = "", 0
    for first, group in enumerate(groups):
        for lengths in _CARD_GROUPS if group.start() >= start else ():
            card = groups[first : first + len(lengths)]
            if tuple(len(part[0]) for part in card) == lengths and _is_card(card):
                kept, start = kept + text[start : group.start()] + CARD_NUMBER, card[-1].end()
                break
    return kept + text[start:]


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
