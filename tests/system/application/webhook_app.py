"""A server that handles the events in its input, and writes how each has ended. Each effect is a file."""

import json
import os
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

from langchain.agents import create_agent
from langgraph.checkpoint.sqlite import SqliteSaver

from countermand import Call, Countermand, SagaRolledBack, StepContext, compensable
from tests.support.own_graphs import Obedient

LEASE = timedelta(seconds=6)


def _find(call: Call) -> str | None:
    path = Path(call.args["what"])
    return next(map(str, path.parent.glob(f"{path.name}.{_file_name(call.key)}.*.made")), None)


def _file_name(key: str) -> str:
    return key.replace("/", "-")


def _cancel(call: Call[str]) -> None:
    Path(call.result).unlink(missing_ok=True)


@compensable(
    undo=_cancel,
    probe=_find,
    probe_by="key",
    # A call whose process is killed is watched for this long, which is five minutes by default.
    timeout=timedelta(seconds=20),
    lands_within=timedelta(milliseconds=100),
    visible_within=timedelta(milliseconds=100),
    refusals=(),
)
def make(what: str, call: StepContext) -> str:
    """The provider has no idempotency keys: each call has an effect of its own."""
    (made := Path(f"{what}.{_file_name(call.key)}.{uuid.uuid4().hex}.made")).touch()
    return str(made)


def agent_of(sagas: Countermand, saver: SqliteSaver | None = None, **options: Any) -> Any:
    return sagas.wrap(create_agent(Obedient(script=()), [make], checkpointer=saver), **options)


def deliver(sagas: Countermand, agent: Any, key: str, text: str) -> tuple[str, str]:
    """The id and the state of the event's saga."""
    try:
        report = sagas.report(agent.invoke({"messages": [text]}, {"configurable": {"idempotency_key": key}}))
    except SagaRolledBack as failed:
        report = failed.report
    assert report is not None
    return report.id, report.state


def _serve() -> None:
    def handle(line: str) -> None:
        key, text = json.loads(line)
        try:
            outcome = deliver(sagas, agent, key, text)
        except Exception as error:  # noqa: BLE001 - the test judges it
            outcome = ("", repr(error))
        os.write(1, json.dumps([key, *outcome]).encode() + b"\n")

    with Countermand(make, name="webhook", lease=LEASE) as sagas, ThreadPoolExecutor(32) as threads:
        agent = agent_of(sagas)
        os.write(1, b"ready\n")
        for line in sys.stdin:
            threads.submit(handle, line)


if __name__ == "__main__":
    _serve()
