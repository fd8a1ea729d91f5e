"""The users of the commands that serve HTTP."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from countermand.servers.access.door import Door
from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.quotas import Quotas
from countermand.servers.access.tokens import load_users, token_hash
from countermand.servers.access.users import User
from countermand.settings import Settings

UsersFile = Annotated[Path | None, Parameter(help="YAML file of users with static tokens: see 'countermand token'.")]


def open_door(settings: Settings, file: Path | None, tokens: Mapping[str, User]) -> Door:
    """Admit the users of the settings' identity provider, of a file, and of these tokens."""
    users = {token_hash(secret): user for secret, user in tokens.items() if secret} | (load_users(file) if file else {})
    secret = os.environ.get("COUNTERMAND_OIDC_CLIENT_SECRET", "")
    provider = IdentityProvider(settings, secret) if settings.oidc_issuer else None
    return Door(users, Quotas(settings.requests_per_minute), provider)
