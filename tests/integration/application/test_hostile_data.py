"""Whoever can write stored data can't choose a module that its reader imports, or a function that it calls."""

import base64
import json
import pickle
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import takewhile
from pathlib import Path
from typing import Any

import ormsgpack
import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import END, START, MessagesState, StateGraph
from pydantic import ValidationError
from temporalio.api.common.v1 import Payload
from temporalio.client import Client

from countermand import Countermand, CountermandError, SagaState
from countermand.agents.langgraph.threads.thread import SAGA_REF_KEY
from countermand.agents.messages import Messages
from countermand.agents.models.scripted import load_script
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.values import SessionContext
from countermand.saga.audit.entries import RevokeEntry
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.extract import recorded_steps
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.default_timeouts import APPEND
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.types import CallOutcome, JsonObject, StepContext
from countermand.saga.records.sealing import prepare
from countermand.saga.records.store import SagaRecordStore
from countermand.testing.replay.bundle import load_bundle
from countermand.tools.adapters.result_serialization import AnyResultSerializer, UntypedResult
from tests.support.histories import HISTORIES
from tests.support.histories.files import load_histories
from tests.support.own_graphs import GO, THREAD
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program

CANARY = "canary"
"""The name of a module that nothing imports, and of a folder that nothing makes."""

CALLS = ormsgpack.packb([ormsgpack.Ext(0, ormsgpack.packb(["os", "mkdir", CANARY]))])
IMPORTS = ormsgpack.packb([ormsgpack.Ext(0, ormsgpack.packb([CANARY, "Bird", "x"]))])
PICKLE = f"c{CANARY}\nBird\n)R.".encode()
CONSTRUCTOR: JsonObject = {"lc": 1, "type": "constructor", "id": [CANARY, "Bird"], "kwargs": {}}
YAML = f"!!python/object/apply:os.mkdir [{CANARY}]"


def exact(kind: str, data: bytes) -> JsonObject:
    return {EXACT_VALUE: [kind, base64.b64encode(data).decode()]}


HOSTILE: dict[str, JsonObject] = {
    "msgpack call": exact("msgpack", CALLS),
    "msgpack import": exact("msgpack", IMPORTS),
    "pickle": exact("pickle", PICKLE),
    "literal": {EXACT_VALUE: ["literal", f"__import__('{CANARY}')"]},
    "constructor": CONSTRUCTOR,
    "LangGraph's constructor": exact("json", json.dumps([{**CONSTRUCTOR, "lc": 2}]).encode()),
    "names": dict.fromkeys(("type", "model", "__class__", "__type__", "py/object"), f"{CANARY}.Bird"),
}
FORMATS = (CALLS, IMPORTS, PICKLE, YAML.encode(), json.dumps(CONSTRUCTOR).encode())

watchers: list[list[str]] = []


def audit(event: str, arguments: tuple[object, ...]) -> None:
    # ``import_module`` raises no event of its own, but opens the module's file.
    if watchers and event in {"import", "open", "os.mkdir", "pickle.find_class"} and CANARY in str(arguments[0]):
        watchers[-1].append(event)


sys.addaudithook(audit)


@pytest.fixture
def chosen(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Generator[list[str]]:
    """The imports and calls that data has chosen. LangGraph's strict setting is off, as it is by default."""
    (tmp_path / f"{CANARY}.py").write_text("class Bird: ...")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr("langgraph.checkpoint.serde._msgpack.STRICT_MSGPACK_ENABLED", False)
    watchers.append([])
    yield watchers[-1]
    watchers.clear()
    sys.modules.pop(CANARY, None)


@dataclass
class Stores:
    """Each reader stores a value where its format has room for one, and returns what it reads back."""

    client: Client
    redis: RedisConnection
    folder: Path

    async def exported_history(self, value: JsonObject) -> object:
        recorded = load_histories(HISTORIES / "own-graph.json")
        history = recorded.runs[0].as_history()
        for event in history.events:
            for payload in event.activity_task_completed_event_attributes.result.payloads:
                if "result" in (output := json.loads(payload.data)):
                    payload.data = json.dumps({**output, "result": value}).encode()
        run = recorded.runs[0].model_copy(update={"history": history.to_json_dict()})
        recorded.model_copy(update={"runs": (run,)}).save(self.folder / "history.json")
        events = load_histories(self.folder / "history.json").runs[0].as_history().events
        # The saga's seal would have the original result.
        events = takewhile(
            lambda each: each.activity_task_scheduled_event_attributes.activity_type.name != APPEND, events
        )
        return (await recorded_steps(events, self.client.data_converter))[0].result

    async def record(self, value: JsonObject) -> object:
        now, call = datetime.now(UTC), StepContext(saga_id="a", step_no=1, key="a:1")
        step = RecordedStep(tool="book", call=call, args=value, outcome=CallOutcome.DONE, result=value)
        saga = ClosedSaga(id="a", state=SagaState.COMMITTED, steps=(step,), started=now, decided=now, task_queue="q")
        create_development_key(self.folder)
        with closing(AuditLog.in_folder(self.folder)) as log:
            entries = [RevokeEntry(seq=1, time=now, actor="user")]
            log.append("a", entries, await prepare(self.client, saga))
            found = await SagaRecordStore(lambda: log.engine, log.trusted_keys, timedelta(days=1)).find(
                self.client, "a"
            )
        return found and found.steps[0].result

    async def cache(self, value: JsonObject) -> object:
        context = SessionContext(tenant="default", session=self.folder.name, version=1, messages=(value,))
        await ContextCache(self.redis).put(context.ref, context)
        found = await ContextCache(self.redis).get(context.ref)
        return found and found.messages[0]


@pytest.fixture(scope="module")
async def redis(tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[RedisConnection]:
    with RedisServer(valkey_program(), tmp_path_factory.mktemp("valkey")) as server:
        async with RedisConnection(server.url, PATIENT) as connection:
            yield connection


@pytest.fixture
def stores(temporal_local: Client, redis: RedisConnection, tmp_path: Path) -> Stores:
    return Stores(temporal_local, redis, tmp_path)


@pytest.mark.parametrize("value", HOSTILE.values(), ids=HOSTILE)
@pytest.mark.parametrize("reader", [Stores.exported_history, Stores.record, Stores.cache])
async def test_a_stored_value_stays_data(
    stores: Stores, chosen: list[str], reader: Callable[[Stores, JsonObject], Awaitable[object]], value: JsonObject
) -> None:
    read = await reader(stores, value)

    # What was read becomes a tool's result, or a message.
    with suppress(TypeError, ValueError):
        AnyResultSerializer(Any).restore(UntypedResult.model_validate(read))
    with suppress(TypeError, ValueError):
        Messages.validate_python([read])
    assert Messages.validate_python([{"type": "tool", "content": "", "tool_call_id": "1", "artifact": read}])
    assert (read, chosen) == (value, [])


@pytest.mark.parametrize("data", FORMATS, ids=["msgpack call", "msgpack import", "pickle", "yaml", "constructor"])
async def test_no_reader_takes_another_format(stores: Stores, chosen: list[str], data: bytes) -> None:
    (path := stores.folder / "file").write_bytes(data)
    encodings = (b"json/plain", b"binary/pickle", b"json/protobuf")
    payloads = [Payload(metadata={"encoding": name, "messageType": b"canary.Bird"}, data=data) for name in encodings]

    for read in (load_bundle, load_script):
        with pytest.raises(CountermandError):
            read(path)
    for payload in payloads:
        with pytest.raises((KeyError, RuntimeError, ValidationError)):
            await stores.client.data_converter.decode([payload], [ClosedSaga])
    assert chosen == []


@pytest.mark.parametrize("value", [*HOSTILE.values(), YAML], ids=[*HOSTILE, "yaml"])
async def test_a_checkpoints_stamp_stays_data(sagas: Countermand, chosen: list[str], value: object) -> None:
    builder: Any = StateGraph(MessagesState)
    graph = builder.add_edge(START, END).compile(InMemorySaver())
    await graph.ainvoke(
        GO, {**THREAD, "metadata": {SAGA_REF_KEY: json.dumps({"saga": "a", "run": "b", "owner": value})}}
    )

    with pytest.raises(CountermandError, match="its metadata was changed"):
        await sagas.areport(graph, THREAD)
    assert chosen == []


@pytest.mark.parametrize(
    ("read", "event"),
    [
        (lambda: JsonPlusSerializer().loads_typed(("msgpack", CALLS)), "os.mkdir"),
        (lambda: JsonPlusSerializer().loads_typed(("msgpack", IMPORTS)), "open"),
        (partial(pickle.loads, PICKLE), "pickle.find_class"),
    ],
)
def test_the_hook_sees_what_an_unrestricted_reader_does(
    chosen: list[str], read: Callable[[], object], event: str
) -> None:
    read()

    assert event in chosen
