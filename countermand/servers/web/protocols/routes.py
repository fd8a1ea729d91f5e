"""The protocols' addresses. AG-UI and A2A are served if the extra ``protocols`` is installed."""

from collections.abc import Iterator
from importlib.util import find_spec

from countermand.servers.access.users import Permission
from countermand.servers.web.endpoints import Endpoint, Unread, guarded, public
from countermand.servers.web.protocols.responses import ResponseRequest, respond


def protocol_endpoints() -> Iterator[Endpoint]:
    """The endpoints of all protocols that can be served."""
    yield guarded("POST /v1/responses", Permission.CHAT, ResponseRequest, respond)
    if find_spec("ag_ui"):
        from countermand.servers.web.protocols import agui  # noqa: PLC0415 - an optional package

        yield guarded("POST /agui", Permission.CHAT, agui.RunAgentInput, agui.run_agent)
    if find_spec("a2a"):
        from countermand.servers.web.protocols import a2a  # noqa: PLC0415 - an optional package

        yield guarded("POST /a2a", Permission.CHAT, Unread, a2a.serve)
        yield public("GET /.well-known/agent-card.json", a2a.card)
