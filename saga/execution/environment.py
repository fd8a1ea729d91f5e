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

_PLACES = {
    *("ACCOUNT", "BUCKET", "DATABASE", "DB", "DSN", "ENDPOINT", "ENV", "ENVIRONMENT"),
    *("HOST", "PROFILE", "PROJECT", "REGION", "STAGE", "URI", "URL"),
}
_SECRETS = {"KEY", "PASS", "PASSWORD", "SECRET", "TOKEN"}
_OF_TOOLS = ("CONDA_", "COUNTERMAND_", "PIP_", "UV_", "VIRTUAL_ENV")


def read_environment() -> dict[str, str]:
    """Digests of the working folder, and of the variables that name a place, without the passwords in URLs."""
    values = {"working folder": str(Path.cwd())}
    for name, value in os.environ.items():
        words = {*name.upper().split("_")}
        if words & _PLACES and not words & _SECRETS and not name.startswith(_OF_TOOLS):
            values[name] = re.sub(r"(?<=://)[^/@]*@|password=[^&; ]*", "", value)
    return {name: hashlib.sha256(os.fsencode(value)).hexdigest()[:8] for name, value in values.items()}


async def check_environment(call: StepContext) -> None:
    """In an undo or a probe: raise ``ToolUnavailable`` if this process differs from the one that made the call."""
    if not call.environment or call.queue == activity.info().task_queue:
        return
    here = await asyncio.to_thread(read_environment)
    if differing := [name for name, digest in call.environment if here.get(name, digest) != digest]:
        raise ToolUnavailable(
            f"the call was made with another {differing[0]}: run the application as it ran then. If that makes no "
            "difference, give it a name, as in Countermand(name=...)"
        )
