"""The users of the commands that serve HTTP, and ``countermand token``, which adds one."""

import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from countermand.cli.console import Json, print_json, stderr, stdout
from countermand.servers.access.door import Door
from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.quotas import Quotas
from countermand.servers.access.tokens import load_users, token_hash
from countermand.servers.access.users import Role, User
from countermand.settings import Settings

UsersFile = Annotated[Path | None, Parameter(help="YAML file of users with static tokens: see 'countermand token'.")]


def open_door(settings: Settings, file: Path | None, tokens: Mapping[str, User]) -> Door:
    """Admit the users of the settings' identity provider, of a file, and of these tokens."""
    users = {token_hash(secret): user for secret, user in tokens.items() if secret} | (load_users(file) if file else {})
    secret = os.environ.get("COUNTERMAND_OIDC_CLIENT_SECRET", "")
    provider = IdentityProvider(settings, secret) if settings.oidc_issuer else None
    return Door(users, Quotas(settings.requests_per_minute), provider)


def token(
    name: Annotated[str, Parameter(help="The user's account, as the audit log will name it.")],
    /,
    *,
    role: Annotated[Role, Parameter(help="The user's role.")] = Role.CUSTOMER,
    tenant: Annotated[str, Parameter(help="The user's tenant.")] = "default",
    json_output: Json = False,
) -> int:
    """Print a new token, and the line with its hash for the file of users."""
    user, secret = User(name=name, tenant=tenant, role=role), secrets.token_urlsafe(32)
    line = f'"{user.name}": {{role: {user.role}, tenant: "{user.tenant}", sha256: "{token_hash(secret)}"}}'
    if json_output:
        print_json({"token": secret, "line": line})
    else:
        stdout().print(line, soft_wrap=True)
        stderr().print(f"The token of {user.name}, shown only now: {secret}", soft_wrap=True)
    return 0
