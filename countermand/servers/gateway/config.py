"""``gateway.yaml``: the MCP servers behind the gateway, and the rules for their tools."""

import json
import os
import re
import shutil
from collections.abc import Mapping
from hashlib import pbkdf2_hmac, sha256
from pathlib import Path
from socket import gethostname
from typing import Annotated, Literal, Self

import yaml
from fastmcp.client.transports import ClientTransport
from fastmcp.mcp_config import RemoteMCPServer, StdioMCPServer
from pydantic import Field, JsonValue, StringConstraints, model_validator

from countermand._input_files import reading_file
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import Effect, Frozen, Principal
from countermand.servers.gateway.restoring.presets import PRESETS
from countermand.servers.gateway.rules import DEFAULT_TIMEOUT, ErrorMeaning, PresetName, Rule, ToolRule

Name = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_-]{1,32}$")]
_VARIABLE = re.compile(r"\$\{(\w+)\}")


class ConfigInvalid(CountermandError):
    """The file can't be used; the message names the file, the place and the reason."""


class ServerConfig(Frozen):
    """An MCP server: a program that speaks over stdio, or a URL. Secrets are references: ``${VARIABLE}``."""

    command: str | None = None
    args: tuple[str, ...] = ()
    env: dict[str, str] = Field(default={})
    cwd: str | None = None
    url: str | None = None
    headers: dict[str, str] = Field(default={})
    prefix: str = Field(
        default="",
        description="Where two servers share names: put before those of its tools and prompts, and into the URIs of "
        "its resources.",
    )
    timeout: float = Field(default=DEFAULT_TIMEOUT, gt=0, le=3600, description="Seconds for one call.")
    errors: ErrorMeaning = Field(default="unknown", description="What isError means for calls that change something.")
    roots: bool = Field(default=True, description="Whether it gets the roots of a client that connects over stdio.")
    preset: PresetName | None = Field(default=None, description="Tested undos for the tools of a reference server.")
    trash: str | None = Field(default=None, description="The folder to which the filesystem preset moves new files.")
    tools: tuple[Rule, ...] = ()

    @model_validator(mode="after")
    def _check(self) -> Self:
        if (self.command is None) == (self.url is None):
            raise ValueError("a server needs either command (a program) or url")
        if self.trash is not None and self.preset != "filesystem":
            raise ValueError("trash needs preset: filesystem")
        names = [rule.do for rule in self.tools]
        if doubled := {name for name in names if names.count(name) > 1}:
            raise ValueError(f"tools: {min(doubled)!r} has two entries: keep one")
        return self

    def transport(self, environment: Mapping[str, str] = os.environ) -> ClientTransport:
        """The transport to the server, with the variables' values.

        Raises:
            ConfigInvalid: A variable is not set.
        """
        return self._resolved(environment).to_transport()

    def destination(self) -> list[str | None]:
        """All that decides which data the server works on. Raises as ``transport``."""
        server = self._resolved(os.environ)
        if isinstance(server, RemoteMCPServer):
            return [server.model_dump_json()]
        program = shutil.which(server.command)
        return [
            server.model_dump_json(),
            program,
            str(Path(self.cwd or ".").resolve()),
            str(Path.home()),
            gethostname(),
        ]

    def _resolved(self, environment: Mapping[str, str]) -> RemoteMCPServer | StdioMCPServer:
        if self.url is not None:
            headers = {name: _resolve(value, environment) for name, value in self.headers.items()}
            return RemoteMCPServer(url=_resolve(self.url, environment), headers=headers)
        env = {name: _resolve(value, environment) for name, value in self.env.items()}
        args = [_resolve(value, environment) for value in self.args]
        return StdioMCPServer(command=self.command or "", args=args, env=env, cwd=self.cwd, keep_alive=False)

    def rule(self, server: str, tool: str, *, read_only: bool) -> ToolRule:
        """The rule for one of its tools, with defaults resolved. ``read_only`` is the tool's ``readOnlyHint``."""
        rule = next((rule for rule in self.tools if rule.do == tool), Rule(do=tool))
        by_preset = self.preset and tool in PRESETS[self.preset].tools and not (rule.undo or rule.effect)
        unpaired = Effect.READ if read_only else Effect.IRREVERSIBLE
        resolved = {
            "server": server,
            "effect": rule.effect or (Effect.COMPENSABLE if rule.undo or by_preset else unpaired),
            "preset": self.preset if by_preset else None,
            "trash": self.trash,
            "errors": rule.errors or self.errors,
            "timeout": rule.timeout or self.timeout,
        }
        return ToolRule.model_validate(rule.model_dump(exclude={"effect", "errors", "timeout"}) | resolved)


class GatewayConfig(Frozen):
    """The whole file."""

    name: Name = Field(default="gateway", description="Default: the file's name.")
    worker: Name | None = Field(
        default=None,
        description="A fixed name for its worker and task queue, so that transactions outlive a change of host or "
        "token. All gateways with this name must reach the same data.",
    )
    idle: float = Field(
        default=900, gt=0, description="Seconds without a call after which an open transaction is rolled back."
    )
    on_disconnect: Literal["rollback", "hold"] = Field(
        default="rollback",
        description="What happens to the open transaction of a client that disconnects or is silent for too long: it "
        "is rolled back, or held until a person decides (countermand approvals).",
    )
    hold: float = Field(default=86_400, gt=0, description="Seconds until a held transaction is rolled back.")
    approvals: Literal["client", "operator"] = Field(
        default="client",
        description="Who approves calls: the person at the MCP client, if it can ask, or an operator.",
    )
    policy: Policy = Field(default_factory=Policy, description="As that of a team; it names tools as SERVER/TOOL.")
    principal: Principal = Field(default=Principal(), description="On whose behalf the gateway's clients act.")
    servers: dict[Name, ServerConfig] = Field(min_length=1)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if unknown := self.policy.ruled_tools - self._rules().keys():
            raise ValueError(
                f"policy: {min(unknown)!r} has no entry: write SERVER/TOOL, and list it in the server's tools"
            )
        return self

    def _rules(self) -> dict[str, Rule]:
        return {f"{name}/{rule.do}": rule for name, server in self.servers.items() for rule in server.tools}

    def full_policy(self) -> Policy:
        """``policy``, with the limits and amounts from the entries of tools for which it has none."""
        rules, policy = self._rules(), self.policy
        of_tools = {name: rule.limit for name, rule in rules.items() if rule.limit.is_set}
        above = {
            name: f"above {rule.approve_above}"
            for name, rule in rules.items()
            if rule.approve_above is not None and rule.approval != "always"
        }
        limits = policy.limits.model_copy(update={"tools": of_tools | policy.limits.tools})
        return policy.model_copy(update={"limits": limits, "approvals": above | policy.approvals})

    def worker_name(self) -> str:
        """Names the worker and its task queue. Gateways share them only if they reach the same data.

        Raises:
            ConfigInvalid: A variable is not set.
        """
        if self.worker:
            return self.worker
        destinations = json.dumps({name: server.destination() for name, server in self.servers.items()}, sort_keys=True)
        # A slow hash, because they contain secrets.
        return f"{self.name}-{pbkdf2_hmac('sha256', destinations.encode(), self.name.encode(), 50_000, 6).hex()}"

    @property
    def digest(self) -> str:
        """Identifies the contents."""
        return sha256(self.model_dump_json().encode()).hexdigest()


def load_config(path: Path) -> GatewayConfig:
    """Read a file.

    Raises:
        ConfigInvalid: It can't be read, or its contents are invalid.
    """
    with reading_file(str(path), ConfigInvalid):
        content: JsonValue = yaml.safe_load(path.read_text("utf-8"))
        if not isinstance(content, dict):
            raise ConfigInvalid(f"{path}: needs 'servers:' with the MCP servers behind the gateway")
        return GatewayConfig.model_validate({"name": re.sub(r"[^A-Za-z0-9_-]", "-", path.stem)[:32], **content})


def _resolve(text: str, environment: Mapping[str, str]) -> str:
    def value(match: re.Match[str]) -> str:
        if match[1] not in environment:
            raise ConfigInvalid(f"{match[0]} is not set: set the environment variable {match[1]}")
        return environment[match[1]]

    return _VARIABLE.sub(value, text)
