"""The accounts of users. If an identity provider has signed a user in, the account ends with that provider's mark."""

import hashlib
import re

_ISSUER_MARK = re.compile(r"\.oidc-[0-9a-f]{12}$")


def issuer_mark(issuer: str) -> str:
    """What follows the name in the accounts of an OpenID Connect provider, such as ``.oidc-1a2b3c4d5e6f``."""
    normalized = issuer.rstrip("/").encode(errors="backslashreplace")
    return f".oidc-{hashlib.sha256(normalized).hexdigest()[:12]}"


def has_issuer(account: str) -> bool:
    """Whether an account is that of an identity provider."""
    return bool(_ISSUER_MARK.search(account))


def may_be_same_person(one: str, other: str) -> bool:
    """Whether two accounts have the same name, from whichever issuer.

    Such accounts share no sagas. But one person may have both, so under ``four_eyes`` neither may approve the other's
    calls.
    """
    return _ISSUER_MARK.sub("", one).casefold() == _ISSUER_MARK.sub("", other).casefold()
