"""``oidc-provider-mock`` as an identity provider."""

from collections.abc import Generator, Mapping
from contextlib import contextmanager
from operator import attrgetter

import pytest
from authlib.oauth2 import OAuth2Request
from authlib.oauth2.rfc6749 import BaseGrant, RefreshTokenGrant
from authlib.oidc.core import OpenIDCode
from oidc_provider_mock import User, run_server_in_thread

_EXTEND_CODE_GRANT = OpenIDCode.__call__


def _add_id_tokens(extension: OpenIDCode, grant: BaseGrant) -> None:
    if isinstance(grant, RefreshTokenGrant):
        extension.server = grant.server
        grant.register_hook("after_create_token_response", extension.process_token)
    else:
        _EXTEND_CODE_GRANT(extension, grant)


@contextmanager
def oidc_provider(users: Mapping[str, dict[str, object]]) -> Generator[str]:
    """Serve users with their claims; returns the issuer.

    It is another site than the page's 127.0.0.1, so that a browser treats the cookies as in production.
    """
    known = [User(sub=name, claims=claims) for name, claims in users.items()]
    with pytest.MonkeyPatch.context() as patch:
        # Authlib 1.10 has moved these attributes of a server's request. Countermand is a client, and uses none.
        for name in {"redirect_uri", "scope", "data"}.difference(dir(OAuth2Request)):
            patch.setattr(OAuth2Request, name, property(attrgetter(f"payload.{name}")), raising=False)
        # The mock adds this extension to refreshes too, which lack the methods that Authlib 1.10 wants to hook.
        patch.setattr(OpenIDCode, "__call__", _add_id_tokens)
        with run_server_in_thread(user_claims=known, require_nonce=True) as server:
            yield f"http://localhost:{server.server_port}"
