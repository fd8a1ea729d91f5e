"""``oidc-provider-mock`` as an identity provider.

Its latest release, 0.3.4, uses hooks that Authlib 1.10 has renamed on the server's side. They are mapped here; nothing
that Countermand uses, as a client, is changed.
"""

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from operator import attrgetter
from typing import Any, override

import pytest
from authlib.oauth2 import OAuth2Request
from joserfc.jwk import RSAKey
from oidc_provider_mock import User, _app, run_server_in_thread  # pyright: ignore[reportPrivateUsage]


class _IdTokens(_app.OpenIDCode):
    def _setting(self, name: str) -> Any:  # noqa: ANN401 - the provider has no types
        provider: Any = self
        return provider.get_jwt_config(None)[name]

    @override
    def get_client_claims(self, client: object) -> dict[str, Any]:
        return {"iss": self._setting("iss")}

    @override
    def resolve_client_private_key(self, client: object) -> RSAKey:
        return RSAKey.import_key(self._setting("key"))

    @override
    def generate_user_info(self, user: User, scope: str, claims: object = None) -> Any:
        return super().generate_user_info(user, scope)


@contextmanager
def oidc_provider(users: Mapping[str, dict[str, object]]) -> Generator[str]:
    """Serve users with their claims; returns the issuer.

    It is another site than the page's 127.0.0.1, so that a browser treats the cookies as in production.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_app, "OpenIDCode", _IdTokens)
        for name in {"redirect_uri", "scope", "data"}.difference(dir(OAuth2Request)):
            patch.setattr(OAuth2Request, name, property(attrgetter(f"payload.{name}")), raising=False)
        known = [User(sub=name, claims=claims) for name, claims in users.items()]
        with run_server_in_thread(user_claims=known, require_nonce=True) as server:
            yield f"http://localhost:{server.server_port}"
