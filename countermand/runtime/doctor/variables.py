"""Every environment variable that Countermand reads. docs/reference/settings.md is generated from it."""

import os

from pydantic_core import PydanticUndefined

from countermand.saga.model.types import Frozen
from countermand.settings import PREFIX, Settings


class Variable(Frozen):
    """A variable. ``default`` is the value in effect if it is not set, empty if there is none."""

    default: str
    purpose: str


_NOT_SETTINGS = {
    "PAYLOAD_KEY": Variable(
        default="the state folder's `payload.key`",
        purpose="Keys that encrypt what Temporal and Redis store, the newest first.",
    ),
    "AUDIT_KEY": Variable(
        default="the state folder's `audit.key`", purpose="The key that signs the audit log, Ed25519 in PEM."
    ),
    "TOKEN": Variable(default="", purpose="An operator's bearer token for `cache serve` over HTTP."),
    "OIDC_CLIENT_SECRET": Variable(default="", purpose="The page's client secret at the OpenID Connect provider."),
    "SESSION_KEY": Variable(
        default="the state folder's `access.key`", purpose="Signs the page's cookies; the same for all its replicas."
    ),
    "CODEC_TOKEN": Variable(default="", purpose="The token of the codec server `codec`."),
    "WORLD_TOKEN": Variable(default="", purpose="The token of the simulated providers."),
    "SECRETS_FOLDER": Variable(
        default="", purpose="A folder of secrets: each file is a variable, with the file's name and content."
    ),
    "SANDBOX_KERNEL": Variable(
        default="`/boot/vmlinuz-*-cloud-amd64`", purpose="The Linux kernel of the sandbox `vm`, readable by all users."
    ),
    "MODEL_TIMEOUT": Variable(default="`120`", purpose="Seconds until a silent model provider counts as failed."),
    "MODEL_WINDOW": Variable(
        default="by the model's profile", purpose="The tokens that a request to a model may have."
    ),
    "MODEL_FOLDER": Variable(
        default="", purpose="A folder whose scripts and cassettes every workflow may use as models."
    ),
    "ALLOW_MODEL_REQUESTS": Variable(default="`1`", purpose="`0` blocks requests to real models."),
    "DEBUG": Variable(default="", purpose="`1` shows the traceback of unexpected errors."),
}
"""Secrets, and what is read where the settings are not available."""


def _variables() -> dict[str, Variable]:
    by_name: dict[str, Variable] = {}
    for name, field in Settings.model_fields.items():
        default = field.default
        text = "" if default in {None, PydanticUndefined} else str(default)
        by_name[PREFIX + name.upper()] = Variable(default=text and f"`{text}`", purpose=field.description or "")
    by_name[f"{PREFIX}STATE_FOLDER"] = Variable(
        default="`$XDG_STATE_HOME/countermand`", purpose=by_name[f"{PREFIX}STATE_FOLDER"].purpose
    )
    return by_name | {PREFIX + name: variable for name, variable in _NOT_SETTINGS.items()}


VARIABLES = _variables()
"""All variables by name."""


def unknown_variables() -> tuple[str, ...]:
    """The variables of this process that look like settings, but are not."""
    return tuple(sorted(name for name in os.environ if name.startswith(PREFIX) and name not in VARIABLES))
