"""Signatures of people's decisions, for servers to which others can send updates too: see ``SagaOptions.approver``."""

import base64
from typing import TYPE_CHECKING, Annotated

from pydantic import Field
from temporalio.client import Client, Interceptor

if TYPE_CHECKING:
    from countermand.saga.audit.chain import AuditSigner

Signature = Annotated[str, Field(exclude_if=lambda signature: not signature, description="Base64.")]
"""The signature of a decision; empty if its saga requires none."""

NOT_SIGNED = "the decision is not signed by the user who started the servers: as that user, run"
"""The start of the error message for a missing or wrong signature. Callers append the command to run."""


class DecisionSigner(Interceptor):
    """Carries the key with which a client signs its decisions. It intercepts nothing."""

    def __init__(self, key: AuditSigner) -> None:
        self.key = key


def sign(content: bytes, client: Client, signer: AuditSigner | None) -> str:
    """The signature of a decision, by default with the client's own key; empty if there is no key."""
    interceptors = client.config(active_config=True)["interceptors"]
    signer = signer or next((carrier.key for carrier in interceptors if isinstance(carrier, DecisionSigner)), None)
    return base64.b64encode(signer.sign(content)).decode() if signer else ""


def is_signed(content: bytes, signature: str, approver: str) -> bool:
    """Whether a decision has the approver's signature; without an approver, it needs none."""
    if not approver:
        return True
    # Imported only if needed: other programs start faster without cryptography.
    from countermand.saga.audit.keys import TrustedKey  # noqa: PLC0415

    return TrustedKey(id="approver", public=approver).verifies(content, signature)
