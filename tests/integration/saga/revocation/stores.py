"""The provider of the state machine, with the habits of Kubernetes' API server, and the tools that an agent gets."""

import os
import signal
import threading
from copy import deepcopy
from typing import Annotated, Any, Literal, NamedTuple, Protocol

from langchain.tools import InjectedToolArg

from countermand import Call, Principal, restorable
from countermand.tools.adapters.saga_tool import SagaTool
from tests.support.declarations import RAISES

Fields = dict[str, Any]

NAMES = ("web", "db")
SIZE_FIELDS = {"deployments": "replicas", "resourcequotas": "cpu"}
"""Each kind of object has one of these fields, and optional ``labels``."""


class ObjectKey(NamedTuple):
    namespace: str
    kind: str
    name: str


FaultKind = Literal["read", "write", "kill"]


class Fault(NamedTuple):
    """A read fails, the write of an undo loses its answer, or the process is killed before a read or after a write.

    Attributes:
        after: How many such requests succeed first.
    """

    kind: FaultKind
    after: int


class Store(Protocol):
    def add_namespace(self, namespace: str) -> None: ...

    def get(self, key: ObjectKey) -> Fields | None: ...

    def create(self, key: ObjectKey, fields: Fields) -> None: ...

    def patch(self, key: ObjectKey, fields: Fields) -> None:
        """Apply a JSON merge patch."""

    def delete(self, key: ObjectKey) -> None: ...


class MemoryStore:
    """Like Kubernetes, it stores a CPU of "0.005" as "5m", and leaves out empty labels."""

    def __init__(self) -> None:
        self._objects: dict[ObjectKey, Fields] = {}
        self._lock = threading.Lock()

    def add_namespace(self, namespace: str) -> None:
        """Any namespace exists."""

    def get(self, key: ObjectKey) -> Fields | None:
        return deepcopy(self._objects.get(key))

    def create(self, key: ObjectKey, fields: Fields) -> None:
        assert key not in self._objects
        self._objects[key] = _normalized(fields)

    def patch(self, key: ObjectKey, fields: Fields) -> None:
        with self._lock:
            self._objects[key] = _normalized(_merged(self._objects[key], fields))

    def delete(self, key: ObjectKey) -> None:
        del self._objects[key]


def _merged(old: Any, patch: Any) -> Any:
    if not isinstance(patch, dict):
        return patch
    changes: Fields = patch
    merged: Fields = dict(old or {})
    for name, value in changes.items():
        merged[name] = _merged(merged.get(name), value)
    return {name: value for name, value in merged.items() if value is not None}


def _normalized(fields: Fields) -> Fields:
    stored = {name: deepcopy(value) for name, value in fields.items() if value != {}}
    if "." in stored.get("cpu", ""):
        stored["cpu"] = f"{round(float(stored['cpu']) * 1000)}m"
    return stored


class Tools:
    """Tools that act in the namespace of their principal's tenant. No two of them share a ``read``.

    Attributes:
        fault: The fault that is yet to happen.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self.fault: Fault | None = None
        tools = [self._scale(), self._set_cpu(), self._scale_all()]
        for kind in SIZE_FIELDS:
            tools += [self._create(kind), self._label(kind), self._delete(kind)]
        self.by_name = {tool.name: tool for tool in tools}

    def _may_fail(self, request: Literal["read", "write"]) -> None:
        fault = self.fault
        if fault is None or fault.kind not in {request, "kill"}:
            return
        if fault.after:
            self.fault = fault._replace(after=fault.after - 1)
            return
        self.fault = None
        if fault.kind == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        raise ConnectionResetError(request)

    def _access(self, kind: str, only: str | None = None) -> Any:
        def read(call: Call) -> Fields | None:
            self._may_fail("read")
            fields = self._store.get(ObjectKey(call.principal.tenant, kind, call.args["name"]))
            return fields and {name: value for name, value in fields.items() if only in {None, name}}

        def write(call: Call) -> None:
            key = ObjectKey(call.principal.tenant, kind, call.args["name"])
            if self._store.get(key) is None:
                self._store.create(key, call.value)
            else:
                self._store.patch(key, call.value)
            self._may_fail("write")

        return {"read": read, "write": write, "locks": kind + ":{principal.tenant}:{args.name}"}

    def _create(self, kind: str) -> SagaTool:
        access = self._access(kind)

        def name_of(call: Call) -> Fields:
            """All that the call is sure to leave, since it does not change an existing object."""
            return {"name": call.args["name"]}

        def read(call: Call) -> Fields | None:
            fields = access["read"](call)
            return fields and fields | name_of(call)

        def delete(call: Call) -> None:
            self._store.delete(ObjectKey(call.principal.tenant, kind, call.args["name"]))
            self._may_fail("write")

        def create(name: str, size: int | str, namespace: Annotated[str, InjectedToolArg]) -> None:
            """Create an object, unless it exists."""
            key = ObjectKey(namespace, kind, name)
            if self._store.get(key) is None:
                self._store.create(key, {SIZE_FIELDS[kind]: size})

        create.__name__ = f"create_{kind}"
        return restorable(**RAISES | access | {"read": read}, sets=name_of, delete=delete)(create)

    def _label(self, kind: str) -> SagaTool:
        def label(name: str, labels: dict[str, str], namespace: Annotated[str, InjectedToolArg]) -> None:
            """Add or change labels."""
            self._store.patch(ObjectKey(namespace, kind, name), {"labels": labels})

        label.__name__ = f"label_{kind}"
        return restorable(**self._access(kind, only="labels"), sets=lambda call: {"labels": call.args["labels"]})(label)

    def _delete(self, kind: str) -> SagaTool:
        def delete(name: str, namespace: Annotated[str, InjectedToolArg]) -> None:
            """Delete an object."""
            self._store.delete(ObjectKey(namespace, kind, name))

        delete.__name__ = f"delete_{kind}"
        return restorable(**RAISES | self._access(kind), sets=lambda _: None)(delete)

    def _scale(self) -> SagaTool:
        @restorable(**self._access("deployments"), sets=lambda call: {"replicas": call.args["replicas"]})
        def scale(name: str, replicas: int, namespace: Annotated[str, InjectedToolArg]) -> None:
            """Scale a deployment."""
            self._store.patch(ObjectKey(namespace, "deployments", name), {"replicas": replicas})

        return scale

    def _set_cpu(self) -> SagaTool:
        def sets(call: Call) -> Fields:
            return {"cpu": call.args["cores"]}

        @restorable(**self._access("resourcequotas"), sets=sets)
        def set_cpu(name: str, cores: str, namespace: Annotated[str, InjectedToolArg]) -> None:
            """Set a quota."""
            self._store.patch(ObjectKey(namespace, "resourcequotas", name), {"cpu": cores})

        return set_cpu

    def _scale_all(self) -> SagaTool:
        def read(principal: Principal) -> Fields:
            found = {name: self._store.get(ObjectKey(principal.tenant, "deployments", name)) for name in NAMES}
            return {name: fields["replicas"] for name, fields in found.items() if fields}

        def write(principal: Principal, value: Fields) -> None:
            for name, replicas in value.items():
                self._store.patch(ObjectKey(principal.tenant, "deployments", name), {"replicas": replicas})

        @restorable(
            read=lambda call: read(call.principal),
            write=lambda call: write(call.principal, call.value),
            sets=lambda call: dict.fromkeys(read(call.principal), call.args["replicas"]),
            locks="deployments:{principal.tenant}",
        )
        def scale_all(replicas: int, namespace: Annotated[str, InjectedToolArg]) -> None:
            """Scale every deployment."""
            principal = Principal(tenant=namespace)
            write(principal, dict.fromkeys(read(principal), replicas))

        return scale_all
