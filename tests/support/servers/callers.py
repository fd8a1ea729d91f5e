"""Every role, as the owner of something, as another user of its tenant, and as the owner's namesake in another."""

from countermand.servers.access.control import AccessControl
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, UserRole, token_hash

EVERYONE = frozenset(f"{role}-{relation}" for role in UserRole for relation in ("own", "other", "foreign"))
"""The callers, by their tokens."""


def callers(roles: str, relations: str = "own other") -> frozenset[str]:
    return frozenset(f"{role}-{relation}" for role in roles.split() for relation in relations.split())


def access_for(tenant: str, *, per_minute: int = 10**6) -> AccessControl:
    """The access control for all callers, where the owner is ``ada`` of this tenant."""
    people = {"own": ("ada", tenant), "other": ("bob", tenant), "foreign": ("ada", f"not-{tenant}")}
    users = {
        token_hash(f"{role}-{relation}"): AuthenticatedUser(name=name, tenant=home, role=role)
        for role in UserRole
        for relation, (name, home) in people.items()
    }
    return AccessControl(users, RequestQuotas(per_minute))


def bearer(caller: str) -> dict[str, str]:
    return {"authorization": f"Bearer {caller}"}
