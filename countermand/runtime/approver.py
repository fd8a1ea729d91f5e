"""The key with which the user of embedded servers signs decisions about approvals and residuals.

Every user of a machine can send updates to its embedded Temporal server. So a saga that is started there accepts only
decisions signed with a key from the state folder.
"""

import base64
import hashlib
from datetime import timedelta

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from countermand.runtime.embedded.state_folder import access_secret
from countermand.saga.audit.keys import LocalSigner
from countermand.saga.model.types import SagaOptions
from countermand.settings import Settings


def load_approver(settings: Settings) -> LocalSigner | None:
    """The key; None for your own Temporal server, which authenticates its clients itself."""
    if not settings.embedded:
        return None
    seed = hashlib.sha256(f"approvals {access_secret(settings.state_folder)}".encode()).digest()
    return LocalSigner(Ed25519PrivateKey.from_private_bytes(seed))


def options_of(settings: Settings) -> SagaOptions:
    """The options of sagas that a command starts."""
    approver = load_approver(settings)
    return SagaOptions(
        max_attempts=settings.max_activity_retries,
        heal_for=timedelta(hours=settings.heal_hours),
        approver=base64.b64encode(approver.public).decode() if approver else "",
    )
