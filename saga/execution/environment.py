"""Keeps one copy of an application from undoing the calls of another, as staging would those of production.

Nothing can prove that two processes reach the same systems. So this only compares what usually tells copies apart,
and only for an application without a name: a name declares that all its processes are equal.
"""

import asyncio
import hashlib
import os
import re
from pathlib import Path

from temporalio import activity

from countermand.saga.model.errors import ToolUnavailable
from countermand.saga.model.types import StepContext

_TARGET_WORDS = {
    "ACCOUNT",
    "BUCKET",
    "DATABASE",
    "DB",
    "DSN",
    "ENDPOINT",
    "ENV",
    "ENVIRONMENT",
    "HOST",
    "PROFILE",
    "PROJECT",
    "REGION",
    "STAGE",
    "URI",
    "URL",
}
"""An environment variable with one of these words in its name probably says which systems a process reaches."""

_SECRETS = {"KEY", "PASS", "PASSWORD", "SECRET", "TOKEN"}
_OF_TOOLING = ("CONDA_", "COUNTERMAND_", "PIP_", "UV_", "VIRTUAL_ENV")
_CREDENTIALS = re.compile(r"(?<=://)[^/@]*@|password=[^&; ]*")
"""The ``user:password@`` of a URL, or the ``password=...`` of a connection string."""


def read_environment() -> dict[str, str]:
    """Hash the working folder and the variables that name a host, account or the like, without URL passwords."""
    values = {"working folder": str(Path.cwd())}
    for name, value in os.environ.items():
        if _names_target_system(name):
            values[name] = _CREDENTIALS.sub("", value)
    return {name: hashlib.sha256(os.fsencode(value)).hexdigest()[:8] for name, value in values.items()}


def _names_target_system(variable: str) -> bool:
    """Whether an environment variable is like ``DATABASE_URL``, and unlike ``DB_PASSWORD`` or ``PIP_INDEX_URL``."""
    words = set(variable.upper().split("_"))
    if words & _SECRETS or variable.startswith(_OF_TOOLING):
        return False
    return bool(words & _TARGET_WORDS)


async def check_environment(call: StepContext) -> None:
    """Raise ``ToolUnavailable`` if the process of an undo or probe differs from the one that made the call.

    A variable that this process lacks counts as no difference.
    """
    if not call.environment:
        # The application has a name, or any of its workers could have made the call.
        return
    is_calling_process = call.queue == activity.info().task_queue
    if is_calling_process:
        return
    here = await asyncio.to_thread(read_environment)
    differing = [name for name, digest in call.environment if name in here and here[name] != digest]
    if differing:
        raise ToolUnavailable(
            f"the call was made with another {differing[0]} than this process has: run the application with the "
            "original value. If the difference does not matter, name the application, as in Countermand(name=...)"
        )
