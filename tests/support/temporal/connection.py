"""Connects the SDK's clients and workers to the simulated server, if they name its address.

The SDK has no public way to replace its core. So two of its factories are replaced in the process of the tests, and
pass all other addresses on.
"""

import asyncio
import threading
from datetime import timedelta
from functools import cache
from typing import Any

from google.protobuf.message import Message
from temporalio.bridge import client as bridge_client
from temporalio.bridge import worker as bridge_worker
from temporalio.bridge.runtime import Runtime
from temporalio.service import RPCError, RPCStatusCode

from tests.support.temporal.namespace import Fields, Namespace, WorkflowService
from tests.support.temporal.workers import Core

_HOST = "simulated.invalid:7233"


class _Server:
    """Takes the place of the core's client. It runs on a loop of its own, since it has clients on several."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._namespaces: dict[str, Namespace] = {}
        self._requests: set[asyncio.Task[Fields]] = set()
        threading.Thread(target=self.loop.run_forever, name="simulated-temporal", daemon=True).start()

    def namespace(self, name: str) -> Namespace:
        """A namespace, which exists from its first use."""
        return self._namespaces.get(name) or self._namespaces.setdefault(name, Namespace(name))

    async def call[MessageT: Message](
        self,
        *,
        rpc: str,
        req: Any,
        resp_type: type[MessageT],
        timeout: timedelta | None,  # noqa: ASYNC109 - the SDK's name
        **_options: object,
    ) -> MessageT:
        """Send a request."""
        handle = getattr(WorkflowService(self.namespace(req.namespace)), rpc, None)
        if handle is None:
            raise NotImplementedError(f"the simulated server has no {rpc}: mark the test with 'real_temporal'")

        async def answer() -> MessageT:
            # A request that has reached the server is carried out, also if its client leaves.
            request = asyncio.create_task(handle(req))
            self._requests.add(request)
            request.add_done_callback(self._requests.discard)
            return resp_type(**await asyncio.shield(request))

        try:
            async with asyncio.timeout(timeout.total_seconds() if timeout else None):
                return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(answer(), self.loop))
        except TimeoutError:
            raise RPCError("Timeout expired", RPCStatusCode.CANCELLED, b"") from None


@cache
def simulated_host() -> str:
    """Start the simulated server of this process, and return its address."""
    server = _Server()
    connect = bridge_client.Client.connect
    create = bridge_worker.Worker.create

    async def connect_to_either(runtime: Runtime, config: bridge_client.ClientConfig) -> object:
        return server if config.target_url.endswith(_HOST) else await connect(runtime, config)

    def create_for_either(client: bridge_client.Client | _Server, config: bridge_worker.WorkerConfig) -> object:
        if not isinstance(client, _Server):
            return create(client, config)
        return Core(config, server.namespace(config.namespace).queues, server.loop)

    setattr(bridge_client.Client, "connect", staticmethod(connect_to_either))  # noqa: B010 - the types differ
    setattr(bridge_worker.Worker, "create", staticmethod(create_for_either))  # noqa: B010
    return _HOST
