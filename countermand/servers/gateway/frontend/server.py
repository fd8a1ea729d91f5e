"""The gateway's MCP server: the tools of all servers behind it, and tools for transactions."""

import asyncio
import re
from datetime import timedelta
from itertools import count
from typing import Annotated
from weakref import WeakKeyDictionary

import mcp_types
from fastmcp import FastMCP
from fastmcp.server.dependencies import get_context
from fastmcp.tools.base import RawStructuredToolResult, ToolResult
from mcp.server.connection import Connection
from pydantic import Field
from temporalio.client import Client

from countermand.saga.driven.messages import OpenTransaction, Reply
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.pending import Queued
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.recovery.revoke import NotRevocable
from countermand.servers.access.mcp import McpRules, ReadableErrors, caller
from countermand.servers.access.users import Permission
from countermand.servers.gateway.answers import Answer
from countermand.servers.gateway.catalogue import CONTROLS
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.contents import Contents, shown_block
from countermand.servers.gateway.frontend.client_call import ClientCall, roots_of
from countermand.servers.gateway.frontend.forecast import DryRun, ExaminedCall, PlannedCall, examine
from countermand.servers.gateway.frontend.negotiation import WithInstructions, WithSessions
from countermand.servers.gateway.frontend.offered_contents import OfferedContents
from countermand.servers.gateway.frontend.offered_tools import OfferedTool, OfferedTools
from countermand.servers.gateway.frontend.supervisor import WorkerSupervisor
from countermand.servers.gateway.frontend.transactions import MAX_UNDO_LAST, Transactions, describe, waits_of
from countermand.servers.gateway.link import Passed, Request

INSTRUCTIONS = """Every tool here can be part of a transaction. Call `begin`, then the tools you need, then `commit` to
keep everything or `abort` to undo everything, last change first. If a call fails and its effect is unknown, the whole
transaction is undone automatically, and refuses calls until you `abort`. `status` shows the steps, `undo_to` undoes the
last ones, `dry_run` shows what calls would do. Without `begin`, each call is kept as soon as it succeeds, and
`undo_last` undoes the last calls."""


class GatewayServer:
    """Serves MCP clients. They can connect at once; their first request waits for ``ready``.

    Args:
        config: The gateway's configuration.
        supervisor: Knows the tools that are served now.

    Attributes:
        ready: A client of Temporal, connected with ``CountermandPlugin``, and the queue of the gateway's worker.
    """

    def __init__(self, config: GatewayConfig, supervisor: WorkerSupervisor) -> None:
        self.mcp = FastMCP(
            config.name,
            instructions=INSTRUCTIONS,
            middleware=[ReadableErrors(), WithSessions(), WithInstructions(supervisor.instructions)],
            mask_error_details=True,
        )
        # All clients reach the same data behind the gateway, so it serves one tenant.
        self.rules = McpRules(Permission.OPERATE, tenant=config.principal.tenant)
        self.ready: asyncio.Future[tuple[Client, str]] = asyncio.get_running_loop().create_future()
        self._config, self._policy, self._supervisor = config, config.full_policy(), supervisor
        self._clients: WeakKeyDictionary[Connection, Transactions] = WeakKeyDictionary()
        self._numbers = count(1)
        self.mcp.add_provider(OfferedTools(self.tools))
        contents = OfferedContents(self.contents, self._pass_through)
        self.mcp.add_provider(contents)
        self.mcp.add_completion_handler(contents.complete)
        for name in CONTROLS:
            self.mcp.tool(getattr(self, name))

    # Clients see the docstrings of the following methods.

    async def begin(self) -> str:
        """Begin a transaction: from now on, every call can be undone until you commit."""
        client = await self._client()
        if (earlier := client.open) is not None:
            if (await earlier.status()).state is SagaState.OPEN:
                return f"The transaction {earlier.id} is already open: commit or abort it first."
            ended = describe(await client.end(earlier, commit=False))
            return f"{earlier.id}: {ended}\nTransaction {await client.begin()} is open."
        return f"Transaction {await client.begin()} is open. Finish it with commit or abort."

    async def commit(self) -> ToolResult:
        """Keep everything that was done since begin."""
        return await self._end(commit=True)

    async def abort(self, reason: str = "") -> ToolResult:
        """Undo everything that was done since begin, last change first."""
        return await self._end(commit=False, reason=reason)

    async def undo_to(
        self, step: Annotated[int, Field(ge=0, description="The last step to keep; status shows the numbers.")]
    ) -> ToolResult:
        """Undo the steps after one, last change first. The transaction stays open."""
        client = await self._client()
        if client.open is None:
            return _no_transaction()
        reply = await client.open.undo_to(step)
        client.note(reply.ended)
        return _failed(reply) if reply.error else await self.status()

    async def undo_last(
        self, calls: Annotated[int, Field(ge=1, le=MAX_UNDO_LAST, description="How many; reads don't count.")] = 1
    ) -> ToolResult:
        """Undo your last calls that were made without begin, last change first."""
        client = await self._client()
        if client.open is not None:
            return _error("a transaction is open: use undo_to or abort")
        try:
            reports = await client.undo_last(calls)
        except (ToolRefused, NotRevocable) as error:
            return _error(f"not undone: {error}")
        lines = (f"{report.id}: {describe(report)}" for report in reports)
        return ToolResult("\n".join(lines), is_error=reports[-1].state is not SagaState.COMPENSATED)

    async def status(self) -> ToolResult:
        """Show the open transaction and its steps."""
        client = await self._client()
        if client.open is None:
            return ToolResult("No transaction is open.")
        report = await client.open.status()
        lines = [f"Transaction {report.id} is {report.state}.", *waits_of(report)]
        for step in report.steps:
            undone = f", undo: {step.compensation}" if step.undo_no else ""
            lines.append(f"{step.no}. {step.tool}: {step.outcome or 'running'}{undone}")
        return ToolResult("\n".join(lines), structured_content=report.model_dump(mode="json", exclude={"lock_waits"}))

    async def dry_run(self, calls: list[PlannedCall]) -> DryRun:
        """Show what each call would do now and how it would be undone, without running any."""
        tools = {tool.name: tool for tool in await self.tools()}
        client, examined = await self._client(), list[ExaminedCall]()
        for call in calls:
            if call.tool in tools:
                details = await ClientCall(self._config, self._supervisor, client, get_context()).details(
                    tools[call.tool], call.arguments
                )
                examined.append(examine(call.tool, call.arguments, details, self._policy, client.session))
            else:
                examined.append(ExaminedCall(tool=call.tool, runs=False, reason="unknown tool"))
        return DryRun(calls=tuple(examined))

    async def run(self, tool: OfferedTool, arguments: JsonObject) -> ToolResult:
        """Run a tool of a server behind the gateway."""
        client = await self._client()
        if client.failed is not None:
            return _error(f"not run: call abort first. {describe(client.failed)}")
        reply = await ClientCall(self._config, self._supervisor, client, get_context()).run(tool, arguments)
        if reply.error or reply.result is None:
            return _failed(reply)
        if tool.served.rule.outbox and reply.ended is None:
            return ToolResult(Queued().note)
        result = mcp_types.CallToolResult.model_validate(Answer.model_validate(reply.result).answer)
        if prefix := self._config.servers[tool.served.rule.server].prefix:
            result.content = [shown_block(block, prefix) for block in result.content]
        if result.structured_content is None or isinstance(result.structured_content, dict):
            return ToolResult.from_mcp_result(result)
        return RawStructuredToolResult(result.content, result.structured_content, result.meta, result.is_error)

    async def tools(self) -> list[OfferedTool]:
        """The tools of the servers behind the gateway; the client is notified when they change."""
        await self._client()
        return [OfferedTool.of(served, self.run) for served in self._supervisor.catalogue.tools]

    async def contents(self) -> Contents:
        """The resources, templates and prompts of the servers behind the gateway."""
        await self._client()
        return self._supervisor.catalogue.contents

    async def follow_changes(self, changed: asyncio.Event) -> None:
        """Report a changed catalogue to all clients, whenever the event is set."""
        while True:
            await changed.wait()
            changed.clear()
            for connection in list(self._clients):
                await connection.send_tool_list_changed()
                await connection.send_resource_list_changed()
                await connection.send_prompt_list_changed()

    async def _client(self) -> Transactions:
        """The transactions of the client that sent the current request."""
        context, (temporal, task_queue) = get_context(), await asyncio.shield(self.ready)
        # FastMCP, too, reads it from the session, which exists for one request only.
        connection = context.session._connection  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        if connection not in self._clients:
            params = context.session.client_params
            program = re.sub(r"[^A-Za-z0-9._-]", "-", params.client_info.name)[:64] if params else ""
            prefix = f"{self._supervisor.gateway}/{next(self._numbers)}"
            start = OpenTransaction(
                lease=timedelta(seconds=self._config.idle),
                hold=timedelta(seconds=self._config.hold) if self._config.on_disconnect == "hold" else None,
                agent=program or None,
                policy=self._policy,
                principal=user.principal if (user := caller()) else self._config.principal,
                options=self._supervisor.options,
            )
            client = Transactions(temporal, start, task_queue=task_queue, prefix=prefix)
            self._clients[connection] = client
            connection.exit_stack.push_async_callback(client.close)
        return self._clients[connection]

    async def _pass_through(self, server: str, request: Request) -> JsonObject:
        roots = await roots_of(get_context(), self._config.servers[server])
        return await self._supervisor.pass_through(Passed(server=server, roots=roots, request=request))

    async def _end(self, *, commit: bool, reason: str = "") -> ToolResult:
        client = await self._client()
        if client.open is None:
            return _no_transaction()
        report = await client.end(client.open, commit=commit, reason=reason)
        wanted = report.state in ({SagaState.COMMITTED} if commit else {SagaState.COMPENSATING, SagaState.COMPENSATED})
        return ToolResult(
            describe(report),
            structured_content=report.model_dump(mode="json", exclude={"lock_waits"}),
            is_error=not wanted or report.state is SagaState.NEEDS_ATTENTION,
        )


def _failed(reply: Reply) -> ToolResult:
    if reply.ended is None or reply.ended.report.state is SagaState.COMMITTED:
        return _error(reply.error)
    return _error(f"{reply.error}\n{describe(reply.ended.report)}")


def _no_transaction() -> ToolResult:
    return _error("no transaction is open: call begin first")


def _error(text: str) -> ToolResult:
    return ToolResult(text, is_error=True)
