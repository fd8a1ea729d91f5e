"""Agents commit sagas, people edit by hand, and operators revoke any selection.

Every write is logged. After each revocation, a twin store gets that log without the steps that were reported as
undone, and has to equal the real store. So a false report, a lost edit and an undo of the wrong object all show.

Values can't tell a change from a later, equal one. So an object never gets a value twice, and is deleted only once.
Different objects do get equal values, which tempts a preview to confuse them.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import product
from typing import Any, Literal, NamedTuple

from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from countermand import Countermand, Principal, SagaState, Selection
from countermand.operations import Choice, Decision, NotRevocable, decide
from countermand.saga.model.reports import Compensation, ResidualStatus
from countermand.saga.revocation.preview import Prospect, SagaPreview
from tests.integration.revocation.stores import NAMES, SIZE_FIELDS, Fields, MemoryStore, ObjectKey, Store, Tools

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

    def apply_to(self, store: Store) -> None:
        """A write is skipped if its object is missing: in the twin, its creation may never have happened."""
        exists = store.get(self.key) is not None
        if self.verb == "patch" and exists:
            store.patch(self.key, self.fields)
        if self.verb != "patch" and exists:
            store.delete(self.key)
        if self.verb == "create":
            store.create(self.key, self.fields)


def run_histories(sagas: Countermand, store: Store, *, histories: int) -> Counter[str]:
    """Check this many generated histories, and return what has happened in them."""
    tools = Tools(store)
    sagas.add(*tools.by_name.values())
    figures = Counter[str]()
    # A history takes seconds, so shrinking one would take an hour.
    limits = settings(
        max_examples=histories,
        stateful_step_count=8,
        deadline=None,
        phases=[Phase.generate],
        suppress_health_check=[HealthCheck.too_slow],
    )

    class BoundMachine(RevocationMachine):
        def __init__(self) -> None:
            super().__init__(sagas, store, tools, figures)

    run_state_machine_as_test(BoundMachine, settings=limits)
    print(dict(figures))  # noqa: T201 - the figures of a run
    return figures


class RevocationMachine(RuleBasedStateMachine):
    def __init__(self, sagas: Countermand, store: Store, tools: Tools, figures: Counter[str]) -> None:
        super().__init__()
        self._sagas = sagas
        self._store = store
        self._tools = tools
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
        with self._sagas.transaction(principal=principal) as saga:
            for step_no, intent in enumerate(calls, start=1):
                tool, args, writes = self._plan(principal.tenant, intent)
                note(f"{saga.id} by {user}: {tool} {args}")
                self._tools.by_name[tool](**args, namespace=principal.tenant)
                self._log += [LoggedWrite(each.key, each.verb, each.fields, saga.id, step_no) for each in writes]
        self._committed[saga.id] = principal
        self._figures["sagas"] += 1

    @rule(tenant=_TENANTS, intent=_EDITS)
    def edit_by_hand(self, tenant: int, intent: Intent) -> None:
        _, _, writes = self._plan(self._tenants[tenant], intent)
        for write in writes:
            self._write_by_hand(write)
        self._figures["edits"] += 1

    @precondition(lambda self: self._committed)
    @rule(
        pick=st.integers(0, 9),
        by=st.sampled_from(["id", "user", "after", "tool", "last"]),
        fault=st.sampled_from(["", "", "", "read", "write"]),
    )
    def revoke(self, pick: int, by: str, fault: str) -> None:
        saga_id = [*self._committed][pick % len(self._committed)]
        principal = self._committed[saga_id]
        filters: Any = {"id": saga_id, "after": saga_id, "user": principal.user, "last": True}
        filters["tool"] = self._sagas.report(saga_id).steps[0].tool
        self._revoke(Selection(tenant=principal.tenant, **{by: filters[by]}), fault)

    def teardown(self) -> None:
        """Revoke all that is left of the busier tenant."""
        if self._committed:
            self._revoke(Selection(tenant=self._tenants[0], since=datetime.fromtimestamp(0, UTC)), "")

    def _revoke(self, selection: Selection, fault: str) -> None:
        try:
            result = self._sagas.preview_revoke(selection, by="operator")
        except NotRevocable:
            return
        self._check_twin(without=())
        if result.to_undo:
            self._tools.faults[fault] = 1
            result = self._sagas.confirm_revoke(result.id, by="operator", reason="a bad prompt")
            self._tools.faults.clear()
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
                asyncio.run(self._keep_conflicts(line.id))
                self._forget_undone_steps(line.id)

    async def _keep_conflicts(self, saga_id: str) -> None:
        """Decide as an operator would, so that the saga ends and releases its locks."""
        client = await self._sagas.client()
        while (report := await self._sagas.areport(saga_id)).state is not SagaState.PARTLY_COMPENSATED:
            for residual in report.residuals:
                if residual.status is ResidualStatus.CONFLICT:
                    await decide(client, saga_id, Decision(step_no=residual.step_no, choice=Choice.KEEP, by="operator"))

    def _forget_undone_steps(self, saga_id: str) -> None:
        """Drop what a revocation has undone from the log."""
        report = self._sagas.report(saga_id)
        undone = {step.no for step in report.steps if step.compensation in {Compensation.DONE, Compensation.NOOP}}
        for write in reversed(self._log.copy()):
            later = self._log[self._log.index(write) + 1 :]
            # The undo of that deletion would bring this write back with its object.
            is_deleted = any(other.key == write.key and other.verb == "delete" for other in later)
            if write.saga == saga_id and write.step_no in undone and not is_deleted:
                self._log.remove(write)

    def _check_has_reason(self, line: SagaPreview) -> None:
        """A saga may be left only because of a later write to one of its objects that is still in effect."""
        if line.is_fine:
            return
        own = [place for place, write in enumerate(self._log) if write.saga == line.id]
        objects = {self._log[place].key for place in own}
        later = [write for write in self._log[min(own, default=0) :] if write.saga != line.id]
        if line.outcome != Prospect.CONFLICT:
            # The job can't always tell whether a step's object was changed by the saga's own later steps.
            assert line.outcome == SagaState.NEEDS_ATTENTION
            assert any(step.prospect is Prospect.UNCHECKED for step in line.steps), "it was not left whole"
        assert any(write.key in objects for write in later), f"{line.id} was left without a reason"

    def _check_twin(self, without: Collection[str]) -> None:
        twin = MemoryStore()
        for write in self._log:
            if write.saga not in without:
                write.apply_to(twin)
        assert {key: self._store.get(key) for key in self._keys} == {key: twin.get(key) for key in self._keys}

    def _write_by_hand(self, write: LoggedWrite) -> None:
        note(f"by hand: {write}")
        write.apply_to(self._store)
        self._log.append(write)

    def _plan(self, tenant: str, intent: Intent) -> tuple[str, Fields, list[LoggedWrite]]:
        """The tool and the arguments that carry out an intent, and the writes that they make."""
        key = ObjectKey(tenant, intent.kind, intent.name)
        exists = self._store.get(key) is not None
        if intent.action == "scale all" and any(
            self._store.get(ObjectKey(tenant, "deployments", name)) for name in NAMES
        ):
            return self._plan_bulk(tenant)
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

    def _plan_bulk(self, tenant: str) -> tuple[str, Fields, list[LoggedWrite]]:
        keys = [ObjectKey(tenant, "deployments", name) for name in NAMES]
        replicas = max(self._next_value(key) for key in keys)
        for key in keys:
            self._values[key] = replicas
        writes = [LoggedWrite(key, "patch", {"replicas": replicas}) for key in keys if self._store.get(key)]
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
