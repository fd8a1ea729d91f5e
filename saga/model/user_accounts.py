"""The accounts of users. An account from an identity provider ends with a suffix that identifies the issuer."""

import hashlib
import re

_ISSUER_SUFFIX = re.compile(r"\.oidc-[0-9a-f]{12}$")


def issuer_suffix(issuer: str) -> str:
    """What follows the name in the accounts of an OpenID Connect provider, such as ``.oidc-1a2b3c4d5e6f``."""
    normalized = issuer.rstrip("/").encode(errors="backslashreplace")
    return f".oidc-{hashlib.sha256(normalized).hexdigest()[:12]}"


def has_issuer(account: str) -> bool:
    """Whether an account is that of an identity provider."""
    return bool(_ISSUER_SUFFIX.search(account))


def may_be_same_person(one: str, other: str) -> bool:
    """Whether two accounts have the same name, from whichever issuer.

    Such accounts share no sagas. But one person may have both, so under ``four_eyes`` neither may approve the other's
    calls.
    """
    return _ISSUER_SUFFIX.sub("", one).casefold() == _ISSUER_SUFFIX.sub("", other).casefold()
