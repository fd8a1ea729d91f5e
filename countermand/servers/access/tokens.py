"""Static tokens, for scripts. Servers have only their hashes."""

import hashlib
from collections import Counter
from pathlib import Path
from typing import Annotated, Any, cast

import yaml
from pydantic import Field, TypeAdapter, ValidationError

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import ID_PATTERN, Frozen
from countermand.saga.model.wording import as_one_line
from countermand.servers.access.users import Role, User


class UsersInvalid(CountermandError):
    """The file of users is invalid; the message names the user and the field, and never a token."""


class _Account(Frozen):
    role: Role
    tenant: str = Field(default="default", pattern=ID_PATTERN)
    sha256: str = Field(pattern=r"^[0-9a-f]{64}$")


_ACCOUNTS = TypeAdapter(dict[Annotated[str, Field(pattern=ID_PATTERN)], _Account])


def token_hash(token: str) -> str:
    """The stored form of a token. Tokens are random, so unlike passwords they need no salt and no slow hash."""
    return hashlib.sha256(token.encode()).hexdigest()


def load_users(path: Path) -> dict[str, User]:
    """The users of a YAML file by their tokens' hashes. ``countermand admin token`` prints its lines.

    Raises:
        UsersInvalid: The file can't be read, or a user is invalid.
    """
    try:
        text = path.read_text("utf-8")
        accounts = _ACCOUNTS.validate_python(yaml.safe_load(text))
    except (OSError, UnicodeDecodeError) as error:
        raise UsersInvalid(f"users {path}: {as_one_line(error)}") from error
    except yaml.YAMLError:
        # The parser's message quotes the line, in which someone may have written a token.
        raise UsersInvalid(f"users {path}: not valid YAML") from None
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        field = ": ".join(map(str, first["loc"])) or "file"
        raise UsersInvalid(
            f"users {path}: {field}: {first['msg']}: create the line with 'countermand admin token'"
        ) from None
    users = {
        account.sha256: User(name=name, tenant=account.tenant, role=account.role) for name, account in accounts.items()
    }
    if not users:
        raise UsersInvalid(f"users {path}: the file has no user: add one with 'countermand admin token'")
    if len(users) < len(accounts):
        raise UsersInvalid(
            f"users {path}: two users have the same token: create another with 'countermand admin token'"
        )
    # YAML keeps the last of equal keys, so deleting that line would revive the earlier token.
    names = Counter(name.value for name, _ in cast("Any", yaml).compose(text, yaml.SafeLoader).value)
    if repeated := [name for name, count in names.items() if count > 1]:
        raise UsersInvalid(f"users {path}: {repeated[0]!r} has several lines: delete or rename all but one")
    return users
