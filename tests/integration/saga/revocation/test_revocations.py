"""A selection of committed sagas is previewed, confirmed, and revoked by one job."""

import asyncio
import sqlite3
import threading
import uuid
from collections.abc import Callable, Generator
from contextlib import closing, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

from countermand import (
    Call,
    Countermand,
    Policy,
    Principal,
    Selection,
    TenantScope,
    ToolRefused,
    compensable,
    irreversible,
    restorable,
)
from countermand.operations import NotRevocable
from countermand.saga.audit.database import read_log
from countermand.saga.audit.log import LOG_FILE
from countermand.saga.model.default_timeouts import UNDO_ATTEMPTS
from countermand.saga.revocation.client import RevocationReport, read_status, revocation_lines, stop_revoke
from countermand.saga.revocation.job import JobPhase
from countermand.saga.revocation.preview import ExpectedOutcome
from tests.support.own_graphs import GO, REAL_TEMPORAL, Desk, asks, says, simulated_settings
from tests.support.tracker import Issue, Tracker, only


class Team:
    """An application with a tracker, whose sagas belong to a user of its own."""

    def __init__(self, sagas: Countermand, **options: Any) -> None:
        self.sagas = sagas
        self.tracker = Tracker()
        self.desk = Desk()
        self.edit = self.tracker.editing(**options)
        self.create = self.tracker.creating()
        self.user = f"user-{uuid.uuid4().hex[:8]}"
        sagas.add(self.edit, self.create, self.desk.book)

    def commit(self, *steps: Callable[[], object], policy: Policy | None = None) -> str:
        with self.sagas.transaction(principal=Principal(user=self.user), policy=policy) as saga:
            for step in steps:
                step()
        return saga.id

    def retitle(self, number: int, title: str) -> str:
        return self.commit(lambda: self.edit(number, title=title))

    def preview(self, **filters: Any) -> RevocationReport:
        return self.sagas.preview_revoke(Selection(user=self.user, **filters), by="ada", scope=TenantScope())

    def confirm(self, preview: RevocationReport, by: str = "ada") -> RevocationReport:
        return self.sagas.confirm_revoke(preview.id, by=by, reason="a bad prompt", scope=TenantScope())

    @property
    def titles(self) -> list[str]:
        return [issue["title"] for issue in self.tracker.issues.values()]


@pytest.fixture
def own(tmp_path: Path) -> Generator[Countermand]:
    with Countermand(settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        yield sagas


@pytest.fixture
def team(own: Countermand) -> Team:
    return Team(own)


def outcomes(found: RevocationReport) -> dict[str, str]:
    return {saga.id: saga.outcome for saga in found.sagas}


@pytest.mark.smoke
def test_a_saga_with_a_conflict_is_left_whole_and_the_others_are_undone(team: Team) -> None:
    spoiled = team.commit(lambda: team.edit(1, title="bad"), lambda: team.desk.book("seat"))
    older = team.retitle(2, "bad")
    newer = team.retitle(2, "worse")
    team.tracker.update(1, {"title": "theirs"})

    preview = team.preview()

    assert outcomes(preview) == {newer: "undo", older: "undo", spoiled: "conflict"}
    assert [(value.ours, value.old) for value in preview.sagas[1].steps[0].values] == [("bad", "second")]
    assert [step.prospect for step in preview.sagas[2].steps] == [ExpectedOutcome.UNCHECKED, ExpectedOutcome.CONFLICT]
    assert "theirs" not in str(preview)
    assert team.titles == ["theirs", "worse"]

    report = team.confirm(preview)

    assert outcomes(report) == {newer: "compensated", older: "compensated", spoiled: "conflict"}
    assert (team.titles, team.desk.booked) == (["theirs", "second"], ["seat"])
    assert team.confirm(preview) == report


@pytest.mark.parametrize("in_one_saga", [True, False])
def test_an_update_that_has_changed_nothing_hides_no_conflict(team: Team, *, in_one_saga: bool) -> None:
    retitle = partial(team.edit, 1, title="bad")
    spoiled = team.commit(lambda: team.desk.book("seat"), retitle, *[retitle] * in_one_saga)
    team.commit(*[retitle] * (not in_one_saga), lambda: team.edit(2, title="bad"))
    team.tracker.update(1, {"title": "theirs"})

    preview = team.preview()

    assert outcomes(preview)[spoiled] == outcomes(team.confirm(preview))[spoiled] == "conflict"
    assert (team.titles, team.desk.booked) == (["theirs", "second"], ["seat"])


def test_a_preview_does_not_show_an_intended_value_as_the_calls(own: Countermand) -> None:
    is_readable = [True, False]

    def read(call: Call) -> Issue | None:
        if is_readable and not is_readable.pop(0):
            raise ToolRefused("the token has expired")
        return only(team.tracker.get(call.args["number"]), "title")

    team = Team(own, read=read)
    team.tracker.after_edit = lambda: team.tracker.update(1, {"title": "OURS"})
    team.retitle(1, "ours")

    (step,) = team.preview().sagas[0].steps

    assert step.prospect is ExpectedOutcome.CONFLICT
    assert [(value.old, value.ours, value.current) for value in step.values] == [("first", "<not known>", "OURS")]


def test_only_the_previewed_sagas_are_revoked_and_each_is_checked_again(team: Team) -> None:
    edited = team.retitle(1, "bad")
    preview = team.preview()
    team.retitle(2, "since the preview")
    team.tracker.update(1, {"title": "theirs"})

    assert outcomes(team.confirm(preview)) == {edited: "conflict"}
    assert (team.titles, team.sagas.report(edited).state) == (["theirs", "since the preview"], "committed")


def test_a_saga_is_revoked_if_its_conflict_is_gone_by_then(team: Team) -> None:
    in_conflict = team.retitle(1, "bad")
    other = team.retitle(2, "bad")
    team.tracker.update(1, {"title": "theirs"})
    preview = team.preview()
    team.tracker.update(1, {"title": "bad"})

    assert outcomes(team.confirm(preview)) == {other: "compensated", in_conflict: "compensated"}
    assert team.titles == ["first", "second"]


@pytest.mark.parametrize("failing", ["read", "write"])
def test_a_job_outlasts_an_outage(own: Countermand, failing: str) -> None:
    outage: list[str] = []

    def may_fail(operation: str) -> None:
        if operation in outage:
            outage.pop()
            raise ConnectionResetError

    def read(call: Call) -> Issue | None:
        may_fail("read")
        return only(team.tracker.get(call.args["number"]), "title")

    def write(call: Call) -> None:
        may_fail("write")
        team.tracker.update(call.args["number"], call.value)

    team = Team(own, read=read, write=write)
    team.retitle(1, "bad")
    team.retitle(1, "worse")
    preview = team.preview()
    # A preview gives up after four reads.
    outage += [failing] * (5 if failing == "read" else UNDO_ATTEMPTS)

    assert team.confirm(preview).done.sagas == {"compensated": 2}
    assert team.titles == ["first", "second"]


def test_a_preview_of_many_sagas_has_the_outcome_of_each_despite_faults(own: Countermand) -> None:
    outage: list[int] = []

    def read(call: Call) -> Issue | None:
        if call.args["number"] in outage:
            outage.pop()
            raise ConnectionResetError
        return only(team.tracker.get(call.args["number"]), "title")

    team = Team(own, read=read)
    undone = [team.retitle(2, f"bad {number}") for number in range(5)]
    spoiled = team.retitle(1, "bad")
    undone += [team.retitle(2, f"worse {number}") for number in range(4)]
    team.tracker.update(1, {"title": "theirs"})
    outage += [1, 1]

    preview = team.preview()

    assert outcomes(preview) == dict.fromkeys(undone, "undo") | {spoiled: "conflict"}
    assert not outage
    team.confirm(preview)
    assert team.titles == ["theirs", "second"]


def test_a_job_waits_for_the_second_check_of_a_call_that_has_changed_nothing(own: Countermand) -> None:
    team = Team(own, lands_within=timedelta(seconds=1), visible_within=timedelta(seconds=1))
    team.retitle(1, "bad")
    team.commit(lambda: team.edit(2, title="bad"), lambda: team.edit(1))

    assert team.confirm(team.preview()).done.sagas == {"compensated": 2}
    assert team.titles == ["first", "second"]


def test_a_saga_that_is_named_by_its_id_is_checked_for_conflicts_too(team: Team) -> None:
    saga = team.commit(lambda: team.edit(1, title="bad"), lambda: team.desk.book("seat"))
    team.tracker.update(1, {"title": "theirs"})

    with pytest.raises(NotRevocable, match="conflicts with a later change") as refused:
        team.sagas.revoke(saga, by="ada", reason="a bad prompt", scope=TenantScope())
    assert ("theirs" not in str(refused.value), team.desk.booked) == (True, ["seat"])

    report = team.sagas.revoke(saga, by="ada", reason="a bad prompt", scope=TenantScope(), despite_conflicts=True)
    assert (report.state, team.titles[0], team.desk.booked) == ("needs_attention", "theirs", [])


@pytest.mark.parametrize("scope", [TenantScope(tenant="other"), Principal(user="mallory")])
def test_a_saga_that_is_named_by_its_id_has_to_be_in_the_scope(team: Team, scope: Principal | TenantScope) -> None:
    saga = team.retitle(1, "bad")

    with pytest.raises(NotRevocable, match="does not exist for"):
        team.sagas.revoke(saga, by="mallory", reason="mischief", scope=scope)
    assert team.titles[0] == "bad"

    team.sagas.revoke(saga, by="ada", reason="a bad prompt", scope=Principal(user=team.user))
    assert team.titles[0] == "first"


def test_a_job_undoes_more_sagas_at_a_time_with_more_workers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A real server counts the workers of one process as one.
    monkeypatch.delenv(REAL_TEMPORAL, raising=False)
    labels = {number: {"label": "new"} for number in range(12)}
    all_are_writing = threading.Barrier(len(labels), timeout=8)

    def write(call: Call) -> None:
        with suppress(threading.BrokenBarrierError):
            all_are_writing.wait()
        labels[call.args["number"]] = call.value

    @restorable(
        read=lambda call: dict(labels[call.args["number"]]),
        write=write,
        sets=lambda call: {"label": call.args["label"]},
        locks="number:{args.number}",
    )
    def relabel(number: int, label: str) -> None:
        """Label an issue."""
        labels[number] = {"label": label}

    start = partial(Countermand, relabel, settings=simulated_settings(tmp_path), name=uuid.uuid4().hex)
    # Two instances with the same tools would share one worker.
    with start() as first, start(Desk().book) as second:
        for number in labels:
            with (first, second)[number % 2].transaction():
                relabel(number, f"wrong {number}")
        preview = first.preview_revoke(Selection(tool="relabel"), by="ada")
        first.confirm_revoke(preview.id, by="ada", reason="a bad prompt")

    assert not all_are_writing.broken
    assert all(value == {"label": "new"} for value in labels.values())


def test_a_job_does_not_wait_for_a_lock_that_only_a_person_can_free(own: Countermand) -> None:
    seats: list[str] = []

    def release(call: Call) -> None:
        if call.args["seat"] == "stuck":
            raise ToolRefused("it can't be released")
        seats.remove(call.args["seat"])

    @compensable(undo=release, undo_by="id", locks="plane")
    def book_seat(seat: str) -> None:
        """Book a seat."""
        seats.append(seat)

    team = Team(own)
    own.add(book_seat)
    older, newer = (team.commit(partial(book_seat, seat)) for seat in ("1A", "stuck"))

    report = team.confirm(team.preview())

    assert (outcomes(report), seats) == ({newer: "needs_attention", older: "compensating"}, ["1A", "stuck"])


def test_objects_of_two_kinds_with_one_lock_are_not_confused(team: Team) -> None:
    notes = Tracker()
    edit_note = restorable(
        read=lambda call: only(notes.get(call.args["number"]), "title"),
        write=lambda call: notes.update(call.args["number"], call.value),
        sets=lambda call: {"title": call.args["title"]},
        locks=team.edit.declaration.locks,
    )

    @edit_note
    def retitle_note(number: int, title: str) -> None:
        notes.update(number, {"title": title})

    team.sagas.add(retitle_note)
    saga = team.commit(lambda: team.edit(1, title="bad"), lambda: retitle_note(1, "bad"))
    assert [step.prospect for step in team.preview().sagas[0].steps] == [ExpectedOutcome.UNDO, ExpectedOutcome.UNDO]

    team.tracker.update(1, {"title": "theirs"})
    assert outcomes(team.preview()) == {saga: "conflict"}


def test_a_selection_cannot_begin_after_somebody_elses_saga(team: Team) -> None:
    saga = team.retitle(1, "bad")

    for scope in (TenantScope(tenant="other"), Principal(user="mallory")):
        with pytest.raises(NotRevocable, match="does not exist"):
            team.sagas.preview_revoke(Selection(after=saga), by="mallory", scope=scope)


def test_a_saga_that_was_not_chosen_is_a_conflict(team: Team) -> None:
    older = team.retitle(1, "bad")
    team.retitle(1, "good")

    preview = team.preview(id=older)

    assert outcomes(preview) == {older: "conflict"}
    with pytest.raises(NotRevocable, match="nothing to undo"):
        team.confirm(preview)


def test_a_preview_says_what_cannot_be_undone_and_what_is_gone(team: Team) -> None:
    @irreversible(approval="never")
    def mail() -> None:
        """Send a mail."""

    team.sagas.add(mail)
    mailed = team.commit(mail)
    reverted = team.retitle(1, "bad")
    team.tracker.update(1, {"title": "first"})
    without_tool = team.commit(lambda: team.tracker.granting()("bob", "read"))

    assert outcomes(team.preview()) == {without_tool: "unavailable", reverted: "gone", mailed: "irreversible"}


def test_a_new_object_is_revoked_after_its_own_edits_but_not_after_a_persons(team: Team) -> None:
    edited = team.commit(lambda: team.edit(team.create("new")["number"], body="text"))
    commented = team.commit(lambda: team.create("newer"))
    team.tracker.update(4, {"comments": 1})

    preview = team.preview()
    team.confirm(preview)

    assert (outcomes(preview), [*team.tracker.issues]) == ({commented: "conflict", edited: "undo"}, [1, 2, 4])


def test_a_new_object_is_revoked_after_the_later_sagas_that_name_its_declared_id(team: Team) -> None:
    team.commit(lambda: team.create("new"))
    team.retitle(3, "newer")
    team.retitle(3, "newest")

    report = team.confirm(team.preview())

    assert ({*outcomes(report).values()}, team.titles) == ({"compensated"}, ["first", "second"])


def test_a_sagas_own_edit_of_a_new_object_excuses_no_objection(team: Team) -> None:
    saga = team.commit(lambda: team.edit(team.create("new")["number"], body="text"))
    team.tracker.update(3, {"comments": 1})

    assert outcomes(team.preview()) == {saga: "conflict"}


def test_the_last_saga_is_the_applications_own(team: Team) -> None:
    team.retitle(1, "bad")
    with Countermand(settings=team.sagas.settings, name="another") as another:
        with another.transaction(principal=Principal(user=team.user)):
            team.desk.book("seat")

        team.confirm(team.preview(last=True))

    assert (team.titles, team.desk.booked) == (["first", "second"], ["seat"])


def test_the_last_saga_stays_the_last_after_staff_have_undone_it(team: Team) -> None:
    team.retitle(1, "wanted")
    last = team.retitle(2, "bad")
    team.tracker.update(2, {"title": "second"})

    assert outcomes(team.preview(last=True)) == {last: "gone"}


def test_the_preview_of_the_last_saga_has_only_the_saga_that_is_then_revoked(team: Team) -> None:
    last_with_an_effect = team.retitle(1, "bad")
    team.retitle(2, "second")

    preview = team.preview(last=True)
    report = team.confirm(preview)

    assert (outcomes(preview), outcomes(report)) == (
        {last_with_an_effect: "undo"},
        {last_with_an_effect: "compensated"},
    )
    assert team.titles == ["first", "second"]
    assert str(team.preview(last=True)) == "No saga will be undone."


def test_runs_without_a_checkpointer_are_chosen_by_their_thread(team: Team) -> None:
    for thread, what in (("ours", "seat"), ("other", "table")):
        agent = team.sagas.wrap(team.desk.agent(f"book:{what}"), principal=Principal(user=team.user))
        agent.invoke(GO, {"configurable": {"thread_id": thread}})

    team.confirm(team.preview(thread="ours", last=True))

    assert team.desk.booked == ["table"]


def test_turns_of_a_thread_are_chosen_and_the_thread_learns_of_it(team: Team) -> None:
    checkpointer = InMemorySaver()

    def say(thread: str, *answers: Any) -> Any:
        agent = create_agent(says(*answers, "Done."), [team.desk.book], checkpointer=checkpointer)
        wrapped = team.sagas.wrap(agent, principal=Principal(user=team.user))
        return wrapped.invoke(GO, {"configurable": {"thread_id": thread}})

    reports = [team.sagas.report(say("ours", asks("book", what=what))) for what in ("seat", "room", "taxi")]
    first, second, third = (report.id for report in reports if report)
    say("other", asks("book", what="table"))

    assert [*outcomes(team.preview(thread="ours"))] == [third, second, first]
    assert [*outcomes(team.preview(thread="ours", after=first))] == [third, second]
    team.confirm(team.preview(thread="ours", last=True))

    assert team.desk.booked == ["room", "seat", "table"]
    assert any("Undone: book (taxi)" in message.text for message in say("ours")["messages"])
    with pytest.raises(NotRevocable, match="no committed saga"):
        team.sagas.preview_revoke(Selection(thread="ours"), by="mallory", scope=Principal(user="mallory"))


def test_four_eyes_needs_another_person_and_the_audit_log_names_both(team: Team) -> None:
    saga = team.commit(lambda: team.edit(1, title="bad"), policy=Policy(four_eyes=True))
    preview = team.preview()

    with pytest.raises(NotRevocable, match="another person"):
        team.sagas.revoke(saga, by="grace", reason="alone", scope=TenantScope(), despite_conflicts=True)
    with pytest.raises(NotRevocable, match="another person"):
        team.confirm(preview)
    with pytest.raises(NotRevocable, match="another person"):
        team.confirm(preview, by="ada.oidc-0123456789ab")
    assert team.titles[0] == "bad"
    team.confirm(preview, by="grace")

    with read_log(team.sagas.settings.state_folder / LOG_FILE) as log:
        written = repr([leaf.entry_rows for leaf in log.leaves_of(saga)])
    assert all(text in written for text in ("operator:ada", "operator:grace", preview.id, "selection"))


@pytest.mark.nightly
async def test_a_saga_is_not_revoked_before_its_record_can_show_its_policy(own: Countermand) -> None:
    team = Team(own)
    client = await own.client()

    with closing(sqlite3.connect(own.settings.state_folder / LOG_FILE, isolation_level=None)) as other_writer:
        other_writer.execute("BEGIN IMMEDIATE")
        saga = await asyncio.to_thread(team.commit, partial(team.desk.book, "seat"), policy=Policy(four_eyes=True))
        await client.get_workflow_handle(saga).result()
        with pytest.raises(NotRevocable, match="can't be checked yet"):
            await own.arevoke(saga, by="grace", reason="alone", scope=TenantScope())

    assert team.desk.booked == ["seat"]


async def test_a_job_is_stopped_and_continued(own: Countermand) -> None:
    writing = threading.Event()
    may_write = threading.Event()

    def write(call: Call) -> None:
        writing.set()
        may_write.wait()
        team.tracker.update(call.args["number"], call.value)

    team = Team(own, write=write)
    for title in ("bad", "worse"):
        await asyncio.to_thread(team.retitle, 1, title)
    preview = await asyncio.to_thread(team.preview)
    client = await own.client()
    confirming = asyncio.create_task(asyncio.to_thread(team.confirm, preview))
    await asyncio.to_thread(writing.wait)

    await stop_revoke(client, preview.id)
    may_write.set()
    assert (await confirming).phase is JobPhase.STOPPED
    while not (await read_status(client, preview.id)).done.count:
        continue

    assert team.titles[0] == "bad"
    assert ((await asyncio.to_thread(team.confirm, preview)).phase, team.titles[0]) == (JobPhase.DONE, "first")


def test_a_selection_without_a_filter_is_refused() -> None:
    with pytest.raises(ValueError, match="every saga"):
        Selection()
    with pytest.raises(ValueError, match="user is None"):
        Selection(user=None, last=True)
    with pytest.raises(ValueError, match="at least 1 character"):
        Selection(user="", tool="refund")


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(10))
async def test_a_preview_of_random_edits_comes_true(team: Team, seed: int) -> None:
    """Over several pages. A person's last word on a field always stays."""
    draw = Random(seed)  # noqa: S311 - not a secret
    for _ in range(8):
        team.tracker.create("more")
    theirs: dict[tuple[int, str], str] = {}

    def cell() -> tuple[int, str]:
        return draw.randint(1, 10), draw.choice(("title", "body"))

    def run(number: int) -> None:
        cells = [cell() for _ in range(draw.randint(1, 2))]
        team.commit(*(lambda at=at: team.edit(at[0], **{at[1]: f"ours {number}"}) for at in cells))
        for at in cells:
            theirs.pop(at, None)
        if draw.random() < 0.08:
            theirs[at := cell()] = f"theirs {number}"
            team.tracker.update(at[0], {at[1]: theirs[at]})

    for number in range(60):
        await asyncio.to_thread(run, number)
    client = await team.sagas.client()
    preview = await asyncio.to_thread(team.preview)
    promised = {line.id: line.outcome async for line in revocation_lines(client, preview)}

    report = await asyncio.to_thread(team.confirm, preview)

    done = {line.id: line.outcome async for line in revocation_lines(client, report)}
    assert done == {saga: "compensated" if outcome == "undo" else outcome for saga, outcome in promised.items()}
    assert {at: team.tracker.issues[at[0]][at[1]] for at in theirs} == theirs


@pytest.mark.parametrize(("lock", "overlaps"), [("cart:{args.cart}", True), ("order:{args.cart}", False)])
def test_checkouts_of_different_carts_are_revoked_in_parallel_if_their_locks_say_so(
    team: Team, lock: str, *, overlaps: bool
) -> None:
    carts = {"a": {"mugs": 0}, "b": {"mugs": 0}}
    both_cancel = threading.Barrier(2, timeout=20 if overlaps else 1)

    @restorable(
        read=lambda call: carts[call.args["cart"]].copy(),
        write=lambda call: carts[call.args["cart"]].update(call.value),
        sets=lambda _: {"mugs": 1},
        locks="cart:{args.cart}",
    )
    def add_mug(cart: str) -> None:
        carts[cart]["mugs"] = 1

    def cancel(call: Call) -> None:
        with suppress(threading.BrokenBarrierError):
            both_cancel.wait()
        carts[call.args["cart"]]["mugs"] = 1

    @compensable(undo=cancel, locks=lock)
    def check_out(cart: str) -> None:
        carts[cart]["mugs"] = 0

    team.sagas.add(add_mug, check_out)
    for cart in carts:
        team.commit(partial(add_mug, cart), partial(check_out, cart))

    team.confirm(team.preview())

    assert carts == {"a": {"mugs": 0}, "b": {"mugs": 0}}
    assert both_cancel.broken is not overlaps
