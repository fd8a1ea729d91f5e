"""Runs a server that only this user can reach, although it has no authentication. This needs Linux.

Temporal's development server accepts neither certificates nor tokens, and its internal services have open ports too.
So it runs in a network namespace of its own, into which a relay forwards this user's connections to some ports::

    python private_network.py 7233,8233 temporal server start-dev ...

The server takes the place of this process, and so gets its signals. The relay is its child, and ends with it.
Without arguments, the program only tries what it needs, and fails if the system does not allow that.
"""

import fcntl
import os
import socket
import struct
import sys
from contextlib import suppress
from threading import Thread

_LOOPBACK = "127.0.0.1"
_ROOT = 0
_CHUNK = 1 << 16

# From netdevice(7).
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_IFREQ = struct.Struct("16sH22x")

# From netlink(7) and sock_diag(7).
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_ALL_STATES = 0xFFFFFFFF
_TCP_ESTABLISHED = 1
_NO_COOKIE = b"\xff" * 8
_REQUEST = struct.Struct("=IHH8x BB2xI 48s")
"""An ``nlmsghdr`` (length, type, flags) and an ``inet_diag_req_v2`` (family, protocol, states, socket id)."""
_SOCKET_ID = struct.Struct("!HH16s16s4x8s")
_REPLY = struct.Struct("=4xH10x xB62xI")
"""The type of an ``nlmsghdr``, and the state and the user of an ``inet_diag_msg``."""


class Entrance:
    """A port of the machine's own network. It stays there when this process leaves that network."""

    def __init__(self, port: int) -> None:
        self._listener = socket.create_server((_LOOPBACK, port))
        self._kernel = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG)
        # Root could enter the namespace anyway.
        self._allowed = {os.geteuid(), _ROOT}
        self.address: tuple[str, int] = self._listener.getsockname()

    def accept(self) -> socket.socket | None:
        """Wait for a connection. If it is another user's, close it and return None."""
        client, address = self._listener.accept()
        if self._owner_of(address) in self._allowed:
            return client
        client.close()
        return None

    def _owner_of(self, client: tuple[str, int]) -> int | None:
        """Ask the kernel who has the other end of a connection. None if no process of this machine has it."""
        hosts = [socket.inet_aton(host) for host, _ in (client, self.address)]
        socket_id = _SOCKET_ID.pack(client[1], self.address[1], *hosts, _NO_COOKIE)
        header = (_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
        self._kernel.send(_REQUEST.pack(*header, socket.AF_INET, socket.IPPROTO_TCP, _ALL_STATES, socket_id))
        kind, state, user = _REPLY.unpack_from(self._kernel.recv(_CHUNK).ljust(_REPLY.size))
        # Say a client sends a request and closes at once. The kernel then reports its socket as root's.
        return user if kind == _SOCK_DIAG_BY_FAMILY and state == _TCP_ESTABLISHED else None

    def forward(self) -> None:
        """Relay each allowed connection to the same address in the current network, for ever."""
        while True:
            # Too many open files, for example, must not end the relay.
            with suppress(OSError):
                if client := self.accept():
                    Thread(target=_relay, args=(client, self.address)).start()


def _relay(client: socket.socket, address: tuple[str, int]) -> None:
    # The server refuses connections while it starts.
    with client, suppress(OSError), socket.create_connection(address) as server:
        for connection in (client, server):
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = Thread(target=_copy, args=(client, server))
        requests.start()
        _copy(server, client)
        requests.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    """Copy one direction of a connection, and pass its end on."""
    with suppress(OSError):
        while data := source.recv(_CHUNK):
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)


def _enter_new_network() -> None:
    try:
        os.unshare(os.CLONE_NEWNET)
    except PermissionError:
        # An ordinary user has that right only in a user namespace. It needs no map of ids: files keep their owner.
        os.unshare(os.CLONE_NEWUSER | os.CLONE_NEWNET)
    with socket.socket() as control:
        fcntl.ioctl(control, _SIOCSIFFLAGS, _IFREQ.pack(b"lo", _IFF_UP))


def _try_out() -> None:
    entrance = Entrance(0)
    with socket.create_connection(entrance.address):
        _enter_new_network()
        if entrance.accept() is None:
            sys.exit("the kernel does not say who owns a socket")


def _run(ports: str, *command: str) -> None:
    entrances = [Entrance(int(port)) for port in ports.split(",")]
    _enter_new_network()
    # Only the server keeps the writing end, so the pipe closes when the server ends, even if it is killed.
    reading, writing = os.pipe()
    if os.fork():
        os.set_inheritable(writing, True)
        os.execv(command[0], command)  # noqa: S606 - the caller's own command
    os.close(writing)
    for entrance in entrances:
        Thread(target=entrance.forward, daemon=True).start()
    os.read(reading, 1)


if __name__ == "__main__":
    if sys.argv[1:]:
        _run(*sys.argv[1:])
    else:
        _try_out()
