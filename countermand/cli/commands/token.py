"""``countermand token``: create a user with a static token."""

import secrets
from typing import Annotated

from cyclopts import Parameter

from countermand.cli.terminal.console import Json, print_json, stderr, stdout
from countermand.servers.access.tokens import token_hash
from countermand.servers.access.users import Role, User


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
