"""``admin forget`` erases one account, and never guesses between namesakes."""

import pytest

from countermand.cli.commands.cluster import _account_to_forget
from countermand.cli.terminal.console import CommandError
from countermand.servers.access.users import account_of
from countermand.settings import Settings

ISSUER = "https://login.example.com"


@pytest.mark.parametrize(
    ("user", "issuer", "account"),
    [
        ("ada", "", "ada"),
        ("ada@example.com", "none", "ada@example.com"),
        ("ada", f"{ISSUER}/", account_of(ISSUER, "ada")),
        ("ada@example.com", "", account_of(ISSUER, "ada@example.com")),
        (account_of(ISSUER, "ada"), "", account_of(ISSUER, "ada")),
    ],
)
def test_a_name_is_that_of_a_provider_only_if_that_is_certain(user: str, issuer: str, account: str) -> None:
    assert _account_to_forget(user, issuer, Settings(oidc_issuer=ISSUER)) == account


def test_without_a_provider_an_address_is_the_applications_own_user() -> None:
    assert _account_to_forget("ada@example.com", "", Settings()) == "ada@example.com"


def test_a_providers_user_needs_its_url() -> None:
    with pytest.raises(CommandError, match="URL"):
        _account_to_forget("ada", "login.example.com", Settings())
