"""What is known about an installation. ``collect`` gathers it, ``checks`` judges it."""

from datetime import timedelta

from countermand.runtime.embedded.programs import Program
from countermand.saga.model.types import Frozen
from countermand.saga.recovery.backlog import Backlog
from countermand.saga.recovery.janitor_schedule import JanitorHealth


class TemporalFacts(Frozen):
    """A reachable Temporal server and its namespace.

    Attributes:
        host: The server's address, host:port.
        namespace: The namespace.
        task_queue: The task queue of chats.
        tls: Whether the connection is encrypted.
        version: The server's version.
        retention: How long the histories of closed workflows are kept.
        saga_state: Whether the search attributes are registered.
        janitor: The janitor's health.
        janitor_key: The id of the key that encrypted the janitor's schedule; empty if none did.
        clock_ahead: How far this machine's clock is ahead of the server's; negative if it is behind.
        unserved_queues: Task queues without a worker.
        stuck: Workflows that make no progress, each with the reason and the fix.
        backlog: What sagas have left unfinished.
        behind_records: Sagas that are open, although their records are closed.
    """

    host: str
    namespace: str
    task_queue: str
    tls: bool
    version: str
    retention: timedelta
    saga_state: bool
    janitor: JanitorHealth
    janitor_key: str = ""
    clock_ahead: timedelta = timedelta()
    unserved_queues: tuple[str, ...] = ()
    stuck: tuple[str, ...] = ()
    backlog: Backlog = Backlog()
    behind_records: tuple[str, ...] = ()


class RedisFacts(Frozen):
    """A reachable Redis. ``memory_limit`` is in bytes, 0 for none; ``policy`` is what happens at the limit."""

    url: str
    version: str
    memory_limit: int
    policy: str


class Facts(Frozen):
    """An installation as seen from this machine.

    Attributes:
        embedded: Whether the embedded servers are used.
        programs: The programs that run the embedded servers.
        temporal: The server, or why it can't be used.
        redis: The server, or why it can't be used.
        state_folder: The state folder.
        free_bytes: Free space in the state folder's file system.
        readable_keys: Key files that other users of the machine can read.
        payload_keys: The ids of the keys with which Temporal and Redis store payloads; the first one encrypts.
        audit_problem: Why a worker on this machine could not write the audit log; empty if it could.
        simulator_problem: Why simulated providers do not respond; empty if they do, None if there are none.
        lost_heads: How many published heads the audit log lacks, without a declared restore.
        unknown_variables: Variables that look like settings, but are not.
    """

    embedded: bool
    programs: tuple[Program, ...] = ()
    temporal: TemporalFacts | str
    redis: RedisFacts | str
    state_folder: str
    free_bytes: int
    readable_keys: tuple[str, ...] = ()
    payload_keys: tuple[str, ...] = ()
    audit_problem: str = ""
    simulator_problem: str | None = None
    lost_heads: int = 0
    unknown_variables: tuple[str, ...] = ()
