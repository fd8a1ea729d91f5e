"""An undo or a watch by values leaves an equal effect alone that was made after its call."""

import asyncio
import itertools
import threading
import uuid
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from countermand import Call, Countermand, Matches, SagaRolledBack, Selection, UndoResult, compensable
from countermand.operations import NotRevocable, settled
from countermand.saga.model.default_timeouts import SHORT_WAIT
from tests.support.declarations import RAISES
from tests.support.own_graphs import simulated_settings

SOON = timedelta(milliseconds=300)


class Hotel:
    """Its cancellation takes a guest's name, and removes the newest booking under it."""

    def __init__(self, sagas: Countermand, probe: str | None = None, **options: Any) -> None:
        self.sagas = sagas
        self.guest = uuid.uuid4().hex
        self.since = datetime.now(UTC)
        self.bookings: dict[int, dict[str, Any]] = {}
        self._numbers = itertools.count(1)
        options = {"undo": self.cancel, "lands_within": SOON, "visible_within": SOON} | RAISES | options
        self.tool = compensable(probe=probe and getattr(self, probe), **options)(self.book)
        sagas.add(self.tool)

    def book(self, guest: str) -> dict[str, Any]:
        """Book a room."""
        number = next(self._numbers)
        self.bookings[number] = {"booking_id": number, "guest": guest, "status": "new"}
        return dict(self.bookings[number])

    def cancel(self, call: Call) -> UndoResult:
        booking = self.newest(call)
        return UndoResult(effective=bool(booking and self.bookings.pop(booking["booking_id"])))

    def newest(self, call: Call) -> dict[str, Any] | None:
        return next(reversed(self.all(call).records.values()), None)

    def exists(self, call: Call) -> bool:
        return self.newest(call) is not None

    def all(self, call: Call) -> Matches:
        return Matches({no: each for no, each in self.bookings.items() if each["guest"] == call.args["guest"]})

    def commit(self, guest: str = "") -> str:
        with self.sagas.transaction() as saga:
            self.tool(guest or self.guest)
        return saga.id


@pytest.fixture
def sagas(tmp_path: Path) -> Generator[Countermand]:
    settings = simulated_settings(tmp_path).model_copy(update={"recovery_seconds": 0})
    with Countermand(settings=settings, name=uuid.uuid4().hex) as application:
        yield application


PROBES = pytest.mark.parametrize("probe", ["newest", "all"])


@PROBES
@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_revocation_leaves_the_booking_that_staff_have_made_since(
    sagas: Countermand, probe: str, is_replaced: bool
) -> None:
    hotel = Hotel(sagas, probe)
    saga = hotel.commit()
    if is_replaced:
        hotel.bookings.clear()
    hotel.book(hotel.guest)
    before = dict(hotel.bookings)

    with pytest.raises(NotRevocable, match=r"made since|changed or undone since"):
        sagas.revoke(saga, by="grace", reason="a mistake")
    report = sagas.revoke(saga, by="grace", reason="a mistake", despite_conflicts=True)

    assert (report.state, hotel.bookings) == ("needs_attention", before)


@PROBES
def test_a_booking_whose_status_has_moved_on_is_revoked(sagas: Countermand, probe: str) -> None:
    hotel = Hotel(sagas, probe)
    saga = hotel.commit()
    hotel.bookings[1]["status"] = "confirmed"

    assert (sagas.revoke(saga, by="grace", reason="a mistake").state, hotel.bookings) == ("compensated", {})


def test_equal_bookings_are_revoked_together(sagas: Countermand) -> None:
    hotel = Hotel(sagas, "all")
    first, second = hotel.commit(), hotel.commit()

    preview = sagas.preview_revoke(Selection(since=hotel.since), by="grace")
    job = sagas.confirm_revoke(preview.id, by="grace", reason="a mistake")

    assert [(saga.id, saga.outcome) for saga in preview.sagas] == [(second, "undo"), (first, "undo")]
    assert ([saga.outcome for saga in job.sagas], hotel.bookings) == (["compensated"] * 2, {})


@pytest.mark.parametrize(("other_guest", "state"), [("", "needs_attention"), ("bob", "compensated")])
async def test_the_repeat_of_an_undo_leaves_the_booking_of_another_saga(
    sagas: Countermand, other_guest: str, state: str
) -> None:
    class Rebooked(Hotel):
        def cancel(self, call: Call) -> UndoResult:
            undone = super().cancel(call)
            if len(started) == 0:
                started.append(threading.Thread(target=self.commit, args=[other_guest]))
                started[0].start()
                started[0].join()
            return undone

    started: list[threading.Thread] = []
    hotel = Rebooked(sagas)

    def give_up() -> Any:
        with suppress(SagaRolledBack), sagas.transaction() as saga:
            hotel.tool(hotel.guest)
            # Staff are quicker than the rollback.
            hotel.bookings.clear()
            raise LookupError
        return saga.report

    report = await settled(await sagas.client(), await asyncio.to_thread(give_up))

    assert (report.state, [*hotel.bookings]) == (state, [2])


@pytest.mark.parametrize(("lands_late", "state"), [(False, "compensated"), (True, "needs_attention")])
async def test_a_watch_tells_the_guests_next_booking_from_a_late_request(
    sagas: Countermand, lands_late: bool, state: str
) -> None:
    class Lossy(Hotel):
        def book(self, guest: str) -> dict[str, Any]:
            """Lose the first request."""
            if not is_watched.is_set():
                raise TimeoutError(guest)
            return super().book(guest)

        def all(self, call: Call) -> Matches:
            if call.step.may_be_redone:
                is_watched.set()
                has_booked_again.wait()
            return super().all(call)

    def give_up() -> Any:
        with pytest.raises(SagaRolledBack) as raised:
            hotel.commit()
        return raised.value.report

    is_watched, has_booked_again = threading.Event(), threading.Event()
    # A saga would wait for a shorter delay, and need no watch.
    hotel = Lossy(sagas, "all", lands_within=SHORT_WAIT + SOON)
    lost = asyncio.create_task(asyncio.to_thread(give_up))
    assert await asyncio.to_thread(is_watched.wait, 30)
    await asyncio.to_thread(hotel.commit)
    hotel.bookings[1]["status"] = "confirmed"
    if lands_late:
        hotel.book(hotel.guest)
    has_booked_again.set()

    report = await settled(await sagas.client(), await lost)

    assert (report.state, [*hotel.bookings]) == (state, [1, 2] if lands_late else [1])


@pytest.mark.parametrize("undo_by", ["values", "id"])
@pytest.mark.parametrize(("is_booked_again", "state"), [(True, "compensated"), (False, "needs_attention")])
async def test_only_another_sagas_booking_explains_why_a_probe_still_says_true(
    tmp_path: Path, undo_by: str, is_booked_again: bool, state: str
) -> None:
    def cancel(call: Call) -> None:
        # Without the second booking, it does nothing, and its probe has to show that.
        if is_booked_again:
            hotel.bookings.pop(call.result["booking_id"])

    def give_up() -> Any:
        with suppress(SagaRolledBack), sagas.transaction() as saga:
            hotel.tool(hotel.guest)
            if is_booked_again:
                with ThreadPoolExecutor() as pool:
                    pool.submit(hotel.commit).result()
            raise LookupError
        return saga.report

    settings = simulated_settings(tmp_path).model_copy(update={"heal_hours": 0})
    async with Countermand(settings=settings, name=uuid.uuid4().hex) as sagas:
        hotel = Hotel(sagas, "exists", undo=cancel, undo_by=undo_by)
        report = await settled(await sagas.client(), await asyncio.to_thread(give_up))

    assert (report.state, [*hotel.bookings]) == (state, [2] if is_booked_again else [1])
    assert not report.steps[0].verified
