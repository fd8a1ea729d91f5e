"""Counts what this process asks of Temporal, of its databases and of its threads. It only watches their functions."""

import asyncio
import sys
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from langgraph.checkpoint.memory import InMemorySaver
from sqlalchemy.engine.default import DefaultDialect
from temporalio.bridge.worker import Worker
from temporalio.service import _BridgeServiceClient
from temporalio.worker._workflow_instance import _WorkflowInstanceImpl

from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.saga.client.loop_bridge import WaitingCaller

_KINDS = {
    "Temporal requests": [_BridgeServiceClient._rpc_call],
    "workflow activations": [_WorkflowInstanceImpl.activate],
    "activities": [Worker.complete_activity_task],
    "checkpointer calls": [
        *(InMemorySaver.get_tuple, InMemorySaver.list, InMemorySaver.put, InMemorySaver.put_writes),
        *(SqlCheckpointer.get_tuple, SqlCheckpointer.store),
    ],
    "SQL statements": [DefaultDialect.do_execute, DefaultDialect.do_executemany, DefaultDialect.do_execute_no_params],
    "file syncs": [DefaultDialect.do_commit],
    "hops between threads": [ThreadPoolExecutor.submit, asyncio.run_coroutine_threadsafe, WaitingCaller.offer],
}
_KIND_OF_CODE = {function.__code__: kind for kind, functions in _KINDS.items() for function in functions}


@contextmanager
def watching_work() -> Generator[list[str]]:
    """Yield a list that gets the kind of each piece of work, in any thread. A commit of SQLite is a file sync."""
    monitoring = sys.monitoring
    tool = monitoring.PROFILER_ID
    work: list[str] = []
    monitoring.use_tool_id(tool, "work")
    monitoring.register_callback(tool, monitoring.events.PY_START, lambda code, _: work.append(_KIND_OF_CODE[code]))
    for code in _KIND_OF_CODE:
        monitoring.set_local_events(tool, code, monitoring.events.PY_START)
    try:
        yield work
    finally:
        monitoring.free_tool_id(tool)
