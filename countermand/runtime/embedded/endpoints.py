"""The addresses of the servers, and the message by which a supervisor reports them."""

from pydantic import Field

from countermand.saga.model.types import Frozen


class Endpoints(Frozen):
    """The addresses that a command uses.

    Attributes:
        temporal_host: Temporal's gRPC address, host:port.
        temporal_ui: URL of Temporal's web UI, if known.
        namespace: Temporal namespace.
        task_queue: Task queue of sagas, sessions and tools.
        redis_url: URL of the context cache.
        world_url: The base URL of a pack's simulated providers; empty if there are none.
        embedded: Whether Temporal is an embedded server, which has neither TLS nor an API key.
    """

    temporal_host: str
    temporal_ui: str | None = None
    namespace: str
    task_queue: str
    redis_url: str
    world_url: str = Field(default="", exclude_if=lambda url: not url)
    embedded: bool = False


class SupervisorReply(Frozen):
    """A supervisor's reply to a client: the endpoints once all servers are healthy, or an error in one line."""

    pid: int
    logs: str
    endpoints: Endpoints | None = None
    error: str = ""
