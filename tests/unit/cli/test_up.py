"""``countermand up`` when the servers already run: it accepts only the ports that they have."""

import pytest

from countermand.cli.commands.up import _check_ports
from countermand.cli.terminal.console import CommandError
from countermand.runtime.embedded.endpoints import ServerEndpoints, SupervisorReply
from countermand.runtime.embedded.servers import ServerPorts

ENDPOINTS = ServerEndpoints(
    temporal_host="127.0.0.1:7000", namespace="n", task_queue="q", redis_url="redis+cluster://one:6379,two:6379"
)
RUNNING = SupervisorReply(pid=1, logs="logs", endpoints=ENDPOINTS)


def test_a_configured_redis_with_several_hosts_does_not_matter() -> None:
    _check_ports(ServerPorts(temporal=7000), RUNNING)


@pytest.mark.parametrize(
    ("ports", "problem"),
    [(ServerPorts(temporal=7001), "already run on port 7000"), (ServerPorts(ui=0), "already run without the UI")],
)
def test_another_port_is_refused(ports: ServerPorts, problem: str) -> None:
    with pytest.raises(CommandError, match=problem):
        _check_ports(ports, RUNNING)
