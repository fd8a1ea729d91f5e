"""Which tokens are accepted, and whose they are."""

import base64
import json
import time
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
import uvicorn
from joserfc import jwt
from joserfc.jwk import ECKey, OctKey, OKPKey
from starlette.responses import JSONResponse

from countermand.cli.commands.cluster import token
from countermand.cli.options.http_server import listen, load_access_control, serve_app, url_of
from countermand.saga.model.access import Ownership
from countermand.saga.model.types import JsonObject, Principal
from countermand.saga.model.user_accounts import issuer_suffix
from countermand.servers.access.control import AccessControl
from countermand.servers.access.oidc import IdentityProviderUnavailable
from countermand.servers.access.users import (
    AuthenticatedUser,
    NotFound,
    NotSignedIn,
    Permission,
    RequestDenied,
    UserRole,
    UsersFileInvalid,
    account_of,
    load_users,
)
from countermand.settings import Settings

KEY = ECKey.generate_key(parameters={"kid": "ours"})
EDWARDS = OKPKey.generate_key("Ed25519", parameters={"kid": "edwards"})
UNKNOWN_CURVE = {"kty": "EC", "crv": "BP-256", "kid": "brainpool", "x": "AA", "y": "AA"}
"""A key that a client does not understand must be ignored (RFC 7517, section 5)."""


@pytest.fixture(scope="module")
async def issuer() -> AsyncGenerator[str]:
    """A provider with one document, which is both its configuration and its keys."""
    with listen() as listener:
        url = url_of(listener)
        keys = [KEY.as_dict(private=False), EDWARDS.as_dict(private=False), UNKNOWN_CURVE]
        document = JSONResponse({"issuer": url, "jwks_uri": url, "keys": keys})
        async with serve_app(uvicorn.Config(document, log_config=None, lifespan="off"), listener):
            yield url


@pytest.fixture(scope="module")
def access(issuer: str) -> AccessControl:
    settings = Settings(oidc_issuer=issuer, oidc_role_claim="realm.roles", oidc_tenant_claim="https://a.example/org")
    return load_access_control(settings, None, {})


def issued(issuer: str, changes: JsonObject, key: ECKey | OctKey = KEY, kid: str = "ours") -> str:
    claims = {"iss": issuer, "aud": ["countermand"], "exp": time.time() + 600, "sub": "ada"}
    claims = claims | {"realm": {"roles": ["cook", "approver", "viewer"]}, "https://a.example/org": "acme"} | changes
    header = {"alg": "ES256" if isinstance(key, ECKey) else "HS256", "kid": kid}
    return jwt.encode(header, {name: value for name, value in claims.items() if value is not None}, key)


async def test_user_role_and_tenant_come_from_claims(access: AccessControl, issuer: str) -> None:
    user = await access.identify(issued(issuer, {}))

    assert (user.name, user.role, user.tenant) == (f"ada{issuer_suffix(issuer)}", UserRole.APPROVER, "acme")


@pytest.mark.filterwarnings("ignore:EdDSA is deprecated")
@pytest.mark.parametrize("algorithm", ["EdDSA", "Ed25519"])
async def test_an_edwards_signature_is_accepted_by_either_name(
    access: AccessControl, issuer: str, algorithm: str
) -> None:
    claims = jwt.decode(issued(issuer, {}), KEY, algorithms=["ES256"]).claims
    signed = jwt.encode({"alg": algorithm, "kid": "edwards"}, claims, EDWARDS, algorithms=[algorithm])

    assert (await access.identify(signed)).tenant == "acme"


@pytest.mark.parametrize("name", ["ada", "a" * 64])
async def test_namesakes_of_different_issuers_do_not_reach_each_others_orders(
    access: AccessControl, issuer: str, name: str
) -> None:
    user = await access.identify(issued(issuer, {"sub": name, "realm": {"roles": "customer"}}))

    user.check(Permission.VIEW, Ownership.of(Principal(user=account_of(issuer, name), tenant="acme")), "order")
    for namesake in name, account_of("https://other.example", name):
        with pytest.raises(NotFound):
            user.check(Permission.VIEW, Ownership.of(Principal(user=namesake, tenant="acme")), "order")


async def test_a_subject_that_is_no_id_gets_one_that_no_other_subject_has(access: AccessControl, issuer: str) -> None:
    ada = await access.identify(issued(issuer, {"sub": "ada@example.com"}))

    assert "example" not in ada.name
    assert access.account_named("ada@example.com") == access.account_named(ada.name) == ada.name
    assert (await access.identify(issued(issuer, {"sub": ada.name}))).name != ada.name


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"exp": 1_000_000_000}, 401),
        ({"exp": None}, 401),
        ({"nbf": 2**33}, 401),
        ({"aud": "another-application"}, 401),
        ({"aud": None}, 401),
        ({"iss": "https://evil.example"}, 401),
        ({"iss": None}, 401),
        ({"sub": None}, 403),
        ({"realm": {"roles": "not an operator"}}, 403),
        ({"https://a.example/org": None}, 403),
        ({"https://a.example/org": ["acme", "globex"]}, 403),
    ],
)
async def test_wrong_claims_are_refused(access: AccessControl, issuer: str, changes: JsonObject, status: int) -> None:
    with pytest.raises(RequestDenied) as refusal:
        await access.identify(issued(issuer, changes))

    assert refusal.value.status == status


async def test_what_the_provider_has_not_signed_is_refused(access: AccessControl, issuer: str) -> None:
    header, claims, signature = issued(issuer, {}).split(".")
    headers = (b'{"alg":"none"}', b'{"alg":"none","kid":"ours"}', b'{"alg":[]}', b'["alg"]', b"[" * 5000)
    for forged in (
        *(f"{base64.urlsafe_b64encode(odd).decode().rstrip('=')}.{claims}." for odd in headers),
        f"{header}.{claims}.",
        f"{header}.{issued(issuer, {'sub': 'bob'}).split('.')[1]}.{signature}",
        issued(issuer, {}, ECKey.generate_key()),
        issued(issuer, {}, ECKey.generate_key(), kid="theirs"),
        issued(issuer, {}, OctKey.generate_key()),
        *("", ".", "é.é.é", "a.b.c.d.e"),
    ):
        with pytest.raises(NotSignedIn):
            await access.identify(forged)


async def test_without_its_provider_no_token_passes() -> None:
    gone = "http://127.0.0.1:1"
    with pytest.raises(IdentityProviderUnavailable):
        await load_access_control(Settings(oidc_issuer=gone), None, {}).identify(issued(gone, {}))


async def test_a_static_token_is_stored_as_a_hash(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    token("007", role=UserRole.VIEWER, tenant="no", json_output=True)
    made, file = json.loads(capsys.readouterr().out), tmp_path / "users.yaml"
    file.write_text(made["line"])
    access = load_access_control(Settings(), file, {})

    assert made["token"] not in made["line"]
    assert await access.identify(made["token"]) == AuthenticatedUser(name="007", tenant="no", role=UserRole.VIEWER)
    with pytest.raises(NotSignedIn):
        await access.identify(next(iter(access.users)))


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("ada: {role: king, sha256: a-secret}", "ada: role"),
        ("ada: {role: viewer, token: a-secret}", "countermand admin token"),
        ("a b: {role: viewer, sha256: a-secret}", "a b"),
        ("{}", "no user"),
        (f"ada.oidc-0123456789ab: {{role: viewer, sha256: {'a' * 64}}}", "identity provider's user"),
        (f"ada: {{role: viewer, sha256: {'a' * 64}}}\n" * 2, "'ada' has several lines"),
        ("ada: {role: viewer, token: a-secret", "not valid YAML"),
    ],
)
def test_an_invalid_file_of_users_is_rejected_without_its_tokens(tmp_path: Path, text: str, problem: str) -> None:
    path = tmp_path / "users.yaml"
    path.write_text(text, "utf-8")

    with pytest.raises(UsersFileInvalid, match=problem) as caught:
        load_users(path)
    assert "a-secret" not in str(caught.value)
