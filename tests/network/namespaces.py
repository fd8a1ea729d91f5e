"""Three network namespaces in a row: a client, a router that loses packets, and a provider.

The loss must happen on the way, because a sender's kernel notices the packets that it drops itself. Every command runs
in a namespace that was created here, so the machine's own network is never changed.
"""

import subprocess
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

PROVIDER_NETWORK = "10.3.0.0/24"
"""The provider has all these addresses, so each order can have its own outage."""


class Namespace(NamedTuple):
    """The network namespace of the process ``pid``."""

    pid: int

    @property
    def enter(self) -> list[str]:
        """The words before a command that run it here."""
        return ["nsenter", f"--target={self.pid}", "--net", "--user", "--preserve-credentials"]

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a program here, with pipes for its input and output."""
        return subprocess.Popen([*self.enter, *command], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def shell(self, *commands: str) -> str:
        """Run commands here, and return their output."""
        return subprocess.check_output([*self.enter, "sh", "-ec", "\n".join(commands)], text=True)


class Network(NamedTuple):
    client: Namespace
    router: Namespace
    provider: Namespace


@contextmanager
def _namespace(unshare: Sequence[str]) -> Generator[Namespace]:
    """A new namespace. The process that holds it ends with its input, so also if this one is killed."""
    command = [*unshare, "--net", "sh", "-ec", "ip link set lo up; echo ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout
        assert holder.stdout.readline(), "this needs iproute2, and the right to create user namespaces"
        yield Namespace(holder.pid)


@contextmanager
def network() -> Generator[Network]:
    """Create the namespaces, and connect them."""
    with (
        _namespace(["unshare", "--map-root-user"]) as router,
        _namespace([*router.enter, "unshare"]) as client,
        _namespace([*router.enter, "unshare"]) as provider,
    ):
        for number, host in enumerate([client, provider], start=1):
            router.shell(
                f"ip link add name eth{number} type veth peer name eth0 netns {host.pid}",
                f"ip address add 10.{number}.0.1/24 dev eth{number}",
                f"ip link set eth{number} up",
            )
            host.shell(
                f"ip address add 10.{number}.0.2/24 dev eth0",
                "ip link set eth0 up",
                f"ip route add default via 10.{number}.0.1",
            )
        router.shell("echo 1 > /proc/sys/net/ipv4/ip_forward", f"ip route add {PROVIDER_NETWORK} via 10.2.0.2")
        provider.shell(f"ip route add local {PROVIDER_NETWORK} dev lo")
        yield Network(client, router, provider)
