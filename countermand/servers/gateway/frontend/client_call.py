"""Takes one call of an MCP client to its transaction: reads what it will overwrite, asks, and reports while it runs."""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass

import mcp_types
from fastmcp import Context
from fastmcp.server.elicitation import AcceptedElicitation
from mcp import MCPError

from countermand.saga.driven.messages import CallRequest, Reply
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.sizes import LARGEST_MAX_BYTES, json_bytes
from countermand.saga.model.types import Effect, JsonObject
from countermand.servers.access.mcp import caller
from countermand.servers.gateway.answers import Answer
from countermand.servers.gateway.config import GatewayConfig, ServerConfig
from countermand.servers.gateway.frontend.forecast import examine
from countermand.servers.gateway.frontend.offered_tools import OfferedTool
from countermand.servers.gateway.frontend.supervisor import WorkerSupervisor
from countermand.servers.gateway.frontend.transactions import Transactions
from countermand.servers.gateway.link import CallProgress, Passed
from countermand.servers.gateway.restoring.base import Inexact
from countermand.servers.gateway.restoring.presets import reader_of
from countermand.servers.gateway.steps import Roots
from countermand.servers.gateway.transaction import CallDetails

_ROOTS_TIMEOUT = 10.0


@dataclass(frozen=True)
class ClientCall:
    """One request of a client."""

    config: GatewayConfig
    supervisor: WorkerSupervisor
    client: Transactions
    context: Context

    async def run(self, tool: OfferedTool, arguments: JsonObject) -> Reply:
        """Run a call as a step."""
        transaction = self.client.open
        # A parallel call would change what was just read.
        async with self.client.overwriting if tool.served.rule.overwrites else nullcontext():
            details = await self.details(tool, arguments)
            request = CallRequest(
                id=self.client.next_request(),
                tool=details.rule.name,
                args=arguments,
                approved=await self._approval(tool, arguments, details),
                details=details.model_dump(mode="json"),
            )
            with self._forwarded_progress(request.id):
                return await self.client.call(transaction, request, details.rule, self._report_wait)

    async def details(self, tool: OfferedTool, arguments: JsonObject) -> CallDetails:
        """What the transaction needs to know about a call. Only reads."""
        rule = tool.served.rule
        if invalid := tool.problem(arguments):
            return CallDetails(rule=rule, refusal=("schema", invalid))
        roots: Roots = ()

        async def send(name: str, args: JsonObject) -> Answer:
            request = mcp_types.CallToolRequest(params=mcp_types.CallToolRequestParams(name=name, arguments=args))
            return Answer(
                answer=await self.supervisor.pass_through(Passed(server=rule.server, roots=roots, request=request))
            )

        try:
            roots = await roots_of(self.context, self.config.servers[rule.server])
            reader = reader_of(rule, arguments, send)
            before = await reader.read()
            await reader.check(before)
            _check_size(before, arguments)
        except Inexact as why:
            # The policy knows a tool by one name, so its rules would not apply to the irreversible variant.
            if (
                self._can_ask() or self.config.approvals == "operator"
            ) and rule.name not in self.client.policy.ruled_tools:
                return CallDetails(rule=rule.as_final(), roots=roots, inexact=str(why))
            return CallDetails(rule=rule, refusal=("restore", f"it could not be undone, because {why}"))
        except ToolRefused as error:
            return CallDetails(rule=rule, refusal=("restore", str(error)))
        return CallDetails(rule=rule, roots=roots, before=before)

    async def _approval(self, tool: OfferedTool, arguments: JsonObject, details: CallDetails) -> bool | None:
        """The answer of the person at the client; None if that person does not decide."""
        call = examine(tool.name, arguments, details, self.client.policy, self.client.session)
        if not (call.runs and call.needs_approval and self._can_ask()):
            return None
        question = f"Allow {call.tool} with {arguments}?" + (f" It costs {call.price}." if call.price else "")
        question += "".join(f" {origin}." for origin in call.origins)
        if call.effect == Effect.IRREVERSIBLE:
            why = f", because {details.inexact}" if details.inexact else ""
            question += f" It can't be undone{why}. All earlier steps become final too."
        answer = await self.context.elicit(question, bool)
        return isinstance(answer, AcceptedElicitation) and answer.data

    def _can_ask(self) -> bool:
        """Whether the person at the client approves calls, and the client can ask."""
        capabilities = self.context.session.client_capabilities
        by_user = self.config.approvals == "client" and not self.client.policy.four_eyes
        return by_user and capabilities is not None and capabilities.elicitation is not None

    async def _report_wait(self, reason: str) -> None:
        # Clients show either of them.
        await self.context.report_progress(0, None, reason)
        await self.context.warning(reason)

    @contextmanager
    def _forwarded_progress(self, request: str) -> Generator[None]:
        reports: asyncio.Queue[CallProgress] = asyncio.Queue()

        async def forward() -> None:
            while True:
                report = await reports.get()
                await self.context.report_progress(report.progress, report.total, report.message)

        self.supervisor.progress[request] = reports.put_nowait
        forwarding = asyncio.create_task(forward())
        try:
            yield
        finally:
            del self.supervisor.progress[request]
            forwarding.cancel()


async def roots_of(context: Context, server: ServerConfig) -> Roots:
    """The client's roots for a server. An HTTP client has none: it could open any folder of this machine.

    Raises:
        ToolRefused: The client does not name them.
    """
    capabilities = context.session.client_capabilities
    if not server.roots or caller() is not None or capabilities is None or capabilities.roots is None:
        return ()
    try:
        listed = await context.session.send_request(
            mcp_types.ListRootsRequest(), mcp_types.ListRootsResult, _ROOTS_TIMEOUT
        )
    except MCPError as error:
        raise ToolRefused(f"the client did not list its roots ({error}): set roots: false for the server") from error
    return tuple(str(root.uri) for root in listed.roots)


def _check_size(before: JsonObject, arguments: JsonObject) -> None:
    if before and json_bytes(arguments) <= LARGEST_MAX_BYTES < json_bytes({"arguments": arguments, "before": before}):
        raise Inexact("what it overwrites is too large to keep")
