"""Agents commit sagas, people edit by hand, and operators revoke any selection.

Every write is logged. After each revocation, a twin store gets that log without the steps that were reported as
undone, and has to equal the real store. So a false report, a lost edit and an undo of the wrong object all show.

Values can't tell a change from a later, equal one. So an object never gets a value twice, and is deleted only once.
Different objects do get equal values, which tempts a preview to confuse them.
"""

import uuid
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from itertools import product
from typing import Any, Literal, NamedTuple

from hypothesis import HealthCheck, Phase, note, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from countermand import Principal, SagaState, Selection
from countermand.saga.model.reports import CompensationStatus, ResidualStatus
from countermand.saga.revocation.preview import ExpectedOutcome, SagaPreview
from tests.integration.saga.revocation.application import Application, ToolCall
from tests.integration.saga.revocation.stores import (
    NAMES,
    SIZE_FIELDS,
    Fault,
    FaultKind,
    Fields,
    MemoryStore,
    ObjectKey,
    Store,
)

_USERS = ("ada", "bob")


class Intent(NamedTuple):
    """What to do to an object. If it does not exist, it is created instead."""

    action: Literal["create", "resize", "label a", "label b", "delete", "scale all"]
    kind: str
    name: str


_KINDS = st.sampled_from([*SIZE_FIELDS])
_EDITS = st.builds(Intent, st.sampled_from(["resize", "label a", "label b", "delete"]), _KINDS, st.sampled_from(NAMES))
_CALLS = st.builds(Intent, kind=_KINDS, name=st.sampled_from(NAMES))
_TENANTS = st.sampled_from([0, 0, 0, 1])


@dataclass(frozen=True, eq=False)
class LoggedWrite:
    """A write by a step of a saga, or without ``saga`` by a person."""

    key: ObjectKey
    verb: Literal["create", "patch", "delete"]
    fields: Fields
    saga: str = ""
    step_no: int = 0

    def overwrites(self, earlier: LoggedWrite) -> bool:
        """Whether it conflicts with the undo of an earlier write."""
        are_patches = self.verb == earlier.verb == "patch"
        return self.key == earlier.key and not (are_patches and self.fields.keys().isdisjoint(earlier.fields))

    def apply_to(self, store: Store) -> None:
        """A write is skipped if its object is missing: in the twin, its creation may never have happened."""
        exists = store.get(self.key) is not None
        if self.verb == "patch" and exists:
            store.patch(self.key, self.fields)
        if self.verb != "patch" and exists:
            store.delete(self.key)
        if self.verb == "create":
            store.create(self.key, self.fields)


def limits_for(histories: int) -> settings:
    # A history takes seconds, so shrinking one would take an hour.
    return settings(
        max_examples=histories,
        stateful_step_count=8,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=[HealthCheck.too_slow],
    )


def run_histories(
    application: Application,
    store: Store,
    *,
    histories: int,
    part: int = 0,
    faults: Sequence[FaultKind] = ("read", "write"),
) -> Counter[str]:
    """Check this many generated histories, and return what has happened in them. Each ``part`` has other ones."""
    figures = Counter[str]()

    @seed(part)
    class BoundMachine(RevocationMachine):
        def __init__(self) -> None:
            super().__init__(application, store, faults, figures)

    run_state_machine_as_test(BoundMachine, settings=limits_for(histories))
    print(dict(figures))  # noqa: T201 - the figures of a run
    return figures


class RevocationMachine(RuleBasedStateMachine):
    def __init__(
        self, application: Application, store: Store, faults: Sequence[FaultKind], figures: Counter[str]
    ) -> None:
        super().__init__()
        self._application = application
        self._store = store
        self._faults = faults
        self._figures = figures
        self._tenants = [f"t{uuid.uuid4().hex[:12]}" for _ in range(2)]
        self._keys = [ObjectKey(*parts) for parts in product(self._tenants, SIZE_FIELDS, NAMES)]
        self._log: list[LoggedWrite] = []
        self._values = Counter[ObjectKey]()
        self._committed: dict[str, Principal] = {}
        figures["histories"] += 1

    @initialize(calls=st.lists(_CALLS, min_size=1, max_size=3))
    def begin(self, calls: list[Intent]) -> None:
        for tenant in self._tenants:
            self._store.add_namespace(tenant)
        for key in self._keys:
            if key.name == "web":
                self._write_by_hand(self._resizing(key, "create"))
        self.commit(0, "ada", calls)

    @rule(
        tenant=_TENANTS,
        user=st.sampled_from(_USERS),
        runs=st.lists(st.lists(_CALLS, min_size=1, max_size=2), max_size=3),
    )
    def run_agents(self, tenant: int, user: str, runs: list[list[Intent]]) -> None:
        for calls in runs:
            self.commit(tenant, user, calls)

    def commit(self, tenant: int, user: str, calls: list[Intent]) -> None:
        principal = Principal(tenant=self._tenants[tenant], user=user)
        # Each call is planned for the objects that the earlier ones will have left.
        expected = self._twin(without=())
        planned: list[ToolCall] = []
        writes: list[LoggedWrite] = []
        for step_no, intent in enumerate(calls, start=1):
            tool, args, step_writes = self._plan(expected, principal.tenant, intent)
            planned.append(ToolCall(tool, args))
            for write in step_writes:
                write.apply_to(expected)
                writes.append(replace(write, step_no=step_no))

        saga_id = self._application.commit(principal, planned)
        note(f"{saga_id} by {user}: {planned}")
        self._log += [replace(write, saga=saga_id) for write in writes]
        self._committed[saga_id] = principal
        self._figures["sagas"] += 1

    @rule(tenant=_TENANTS, intent=_EDITS)
    def edit_by_hand(self, tenant: int, intent: Intent) -> None:
        _, _, writes = self._plan(self._store, self._tenants[tenant], intent)
        for write in writes:
            self._write_by_hand(write)
        self._figures["edits"] += 1

    @precondition(lambda self: self._committed)
    @rule(
        pick=st.integers(0, 9),
        by=st.sampled_from(["id", "user", "after", "tool", "last"]),
        fault=st.integers(0, 4),
        after=st.integers(0, 3),
    )
    def revoke(self, pick: int, by: str, fault: int, after: int) -> None:
        saga_id = [*self._committed][pick % len(self._committed)]
        principal = self._committed[saga_id]
        filters: Any = {"id": saga_id, "after": saga_id, "user": principal.user, "last": True}
        filters["tool"] = self._application.report(saga_id).steps[0].tool
        selection = Selection(tenant=principal.tenant, **{by: filters[by]})
        self._revoke(selection, Fault(self._faults[fault], after) if fault < len(self._faults) else None)

    def teardown(self) -> None:
        """Revoke all that is left of the busier tenant."""
        if self._committed:
            everything = Selection(tenant=self._tenants[0], since=datetime.fromtimestamp(0, UTC))
            # Half of the histories have no other revocation, and would otherwise have no kill.
            self._revoke(everything, Fault("kill", len(self._log) % 3) if "kill" in self._faults else None)

    def _revoke(self, selection: Selection, fault: Fault | None) -> None:
        result = self._application.preview(selection)
        if result is None:
            return
        self._check_twin(without=())
        assert not selection.last or len(result.sagas) <= 1, "a chat shows only one saga, and confirms the whole job"
        if result.to_undo:
            result = self._application.confirm(result.id, selection.tenant, fault)
        note(f"{selection}: {[(line.id, line.outcome, [*map(str, line.steps)]) for line in result.sagas]}")

        for line in result.sagas:
            self._figures[line.outcome] += 1
            assert self._committed[line.id].tenant == selection.tenant
            if line.state is not None:
                del self._committed[line.id]
                self._forget_undone_steps(line.id)
        for line in result.sagas:
            self._check_has_reason(line)
        # The writes of these sagas that are still in the log must not show.
        self._check_twin(without={line.id for line in result.sagas if line.is_fine})

        for line in result.sagas:
            if line.state is SagaState.NEEDS_ATTENTION:
                self._application.keep_conflicts(line.id)
                self._forget_undone_steps(line.id)

    def _forget_undone_steps(self, saga_id: str) -> None:
        """Drop what a revocation has undone from the log."""
        report = self._application.report(saga_id)
        undone = {
            step.no for step in report.steps if step.compensation in {CompensationStatus.DONE, CompensationStatus.NOOP}
        }
        in_conflict = {residual.step_no for residual in report.residuals if residual.status is ResidualStatus.CONFLICT}
        for write in reversed(self._log.copy()):
            later = self._log[self._log.index(write) + 1 :]
            # The undo of that deletion would bring this write back with its object.
            is_deleted = any(other.key == write.key and other.verb == "delete" for other in later)
            # The undo of a bulk update stops at a conflict only after it has restored the other objects.
            is_restored = write.step_no in in_conflict and not any(other.overwrites(write) for other in later)
            if write.saga == saga_id and (write.step_no in undone or is_restored) and not is_deleted:
                self._log.remove(write)

    def _check_has_reason(self, line: SagaPreview) -> None:
        """A saga may be left only because of a later write to one of its objects that is still in effect."""
        if line.is_fine:
            return
        own = [place for place, write in enumerate(self._log) if write.saga == line.id]
        objects = {self._log[place].key for place in own}
        later = [write for write in self._log[min(own, default=0) :] if write.saga != line.id]
        if line.outcome != ExpectedOutcome.CONFLICT:
            # The job can't always tell whether a step's object was changed by the saga's own later steps.
            assert line.outcome == SagaState.NEEDS_ATTENTION
            assert any(step.prospect is ExpectedOutcome.UNCHECKED for step in line.steps), "it was not left whole"
        assert any(write.key in objects for write in later), f"{line.id} was left without a reason"

    def _check_twin(self, without: Collection[str]) -> None:
        twin = self._twin(without)
        assert {key: self._store.get(key) for key in self._keys} == {key: twin.get(key) for key in self._keys}

    def _twin(self, without: Collection[str]) -> Store:
        twin = MemoryStore()
        for write in self._log:
            if write.saga not in without:
                write.apply_to(twin)
        return twin

    def _write_by_hand(self, write: LoggedWrite) -> None:
        note(f"by hand: {write}")
        write.apply_to(self._store)
        self._log.append(write)

    def _plan(self, store: Store, tenant: str, intent: Intent) -> tuple[str, Fields, list[LoggedWrite]]:
        """The tool and the arguments that carry out an intent, and the writes that they make."""
        key = ObjectKey(tenant, intent.kind, intent.name)
        exists = store.get(key) is not None
        if intent.action == "scale all" and any(store.get(ObjectKey(tenant, "deployments", name)) for name in NAMES):
            return self._plan_bulk(store, tenant)
        if intent.action == "create" or not exists:
            write = self._resizing(key, "create")
            return f"create_{key.kind}", {"name": key.name, "size": _size_in(write)}, [] if exists else [write]
        if intent.action.startswith("label"):
            labels = {intent.action.removeprefix("label "): f"v{self._next_value(key)}"}
            return (
                f"label_{key.kind}",
                {"name": key.name, "labels": labels},
                [LoggedWrite(key, "patch", {"labels": labels})],
            )
        was_deleted = any(write.key == key and write.verb == "delete" for write in self._log)
        if intent.action == "delete" and not was_deleted:
            return f"delete_{key.kind}", {"name": key.name}, [LoggedWrite(key, "delete", {})]
        write = self._resizing(key, "patch")
        tool, argument = ("scale", "replicas") if key.kind == "deployments" else ("set_cpu", "cores")
        return tool, {"name": key.name, argument: _size_in(write)}, [write]

    def _plan_bulk(self, store: Store, tenant: str) -> tuple[str, Fields, list[LoggedWrite]]:
        keys = [ObjectKey(tenant, "deployments", name) for name in NAMES]
        replicas = max(self._next_value(key) for key in keys)
        for key in keys:
            self._values[key] = replicas
        writes = [LoggedWrite(key, "patch", {"replicas": replicas}) for key in keys if store.get(key)]
        return "scale_all", {"replicas": replicas}, writes

    def _resizing(self, key: ObjectKey, verb: Literal["create", "patch"]) -> LoggedWrite:
        number = self._next_value(key)
        size = number if key.kind == "deployments" else f"0.{number:03}"
        return LoggedWrite(key, verb, {SIZE_FIELDS[key.kind]: size})

    def _next_value(self, key: ObjectKey) -> int:
        self._values[key] += 1
        return self._values[key]


def _size_in(write: LoggedWrite) -> object:
    return write.fields[SIZE_FIELDS[write.key.kind]]
