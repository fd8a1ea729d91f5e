"""What a ``restorable`` tool's ``read`` shows about its call, also if the response is lost."""

import asyncio
import uuid
from contextlib import suppress
from datetime import timedelta

import pytest

from countermand import Call, Countermand, SagaRolledBack, restorable
from tests.integration.tools.declarations.support import SOON
from tests.support.own_graphs import GO, Desk
from tests.support.rollbacks import rolled_back_after


def test_a_new_object_that_read_never_finds_is_left_to_a_person(sagas: Countermand) -> None:
    notes: dict[str, str] = {}

    @restorable(
        read=lambda _: None,
        write=lambda _: None,
        sets=lambda call: call.args,
        delete=lambda _: None,
        locks=uuid.uuid4().hex,
        lands_within=SOON,
        visible_within=SOON,
    )
    def save(text: str) -> None:
        notes[uuid.uuid4().hex] = text

    report = rolled_back_after(sagas, lambda: save("hello"))

    assert (len(notes), report.state) == (1, "needs_attention")


def test_an_undo_restores_a_64_bit_id_exactly(sagas: Countermand) -> None:
    owner = 2**63 - 1
    channel = {"owner": owner}

    @restorable(
        read=lambda _: channel,
        write=lambda call: channel.update(call.value),
        sets=lambda _: {"owner": owner - 1},
        locks=uuid.uuid4().hex,
    )
    def hand_over() -> None:
        channel["owner"] = owner - 1

    (step,) = rolled_back_after(sagas, hand_over).steps

    assert (step.outcome, channel) == ("done", {"owner": owner})


@pytest.mark.nightly
def test_a_slow_read_gets_the_timeout_of_its_tool(sagas: Countermand) -> None:
    ticket = {"status": "open"}

    async def read(_: Call) -> dict[str, str]:
        await asyncio.sleep(10.5)  # The provider's latency.
        return ticket

    @restorable(
        read=read,
        write=lambda call: ticket.update(call.value),
        sets=lambda _: {"status": "closed"},
        locks=uuid.uuid4().hex,
        timeout=timedelta(minutes=1),
    )
    def close() -> None:
        ticket["status"] = "closed"

    (step,) = rolled_back_after(sagas, close).steps

    assert (step.outcome, ticket) == ("done", {"status": "open"})


@pytest.mark.parametrize("declares_result", [False, True])
def test_code_gets_no_object_in_place_of_a_lost_result(sagas: Countermand, *, declares_result: bool) -> None:
    contact = {"id": "contact-1", "name": "A."}
    returned: list[str] = []

    @restorable(
        read=lambda _: contact,
        write=lambda call: contact.update(call.value),
        sets=lambda call: call.args,
        result=(lambda call: call.value["id"]) if declares_result else None,
        locks=uuid.uuid4().hex,
        refusals=(),
    )
    def rename(name: str) -> str:
        contact["name"] = name
        raise TimeoutError

    with suppress(SagaRolledBack), sagas.transaction():
        returned.append(rename("Ada"))

    assert (returned, contact["name"]) == ((["contact-1"], "Ada") if declares_result else ([], "A."))


def test_an_edit_before_a_replayed_response_is_not_taken_for_the_calls(sagas: Countermand) -> None:
    order = {"note": "old"}
    keys: set[str] = set()

    @restorable(
        read=lambda _: order, write=lambda call: order.update(call.value), sets=lambda call: call.args, locks="order"
    )
    def annotate(note: str, idempotency_key: str) -> None:
        if idempotency_key not in keys:
            keys.add(idempotency_key)
            order["note"] = f"{note}, and edited by staff"
            raise TimeoutError

    report = rolled_back_after(sagas, lambda: annotate("new"))

    assert (report.state, order["note"]) == ("needs_attention", "new, and edited by staff")


@pytest.mark.nightly
def test_a_notice_names_an_update_although_all_its_responses_were_lost(sagas: Countermand) -> None:
    ticket = {"id": "7", "what": "open"}

    def write(call: Call) -> None:
        ticket.update(call.value)
        raise TimeoutError

    @restorable(
        read=lambda _: ticket,
        write=write,
        sets=lambda call: call.args,
        undoable=lambda call: call.result["id"] == "7",
        locks=uuid.uuid4().hex,
    )
    def set_status(what: str) -> dict[str, str]:
        ticket["what"] = what
        raise TimeoutError

    agent = Desk().agent("set_status:closed", "book:car", tools=[set_status])
    state = sagas.wrap(agent, on_rollback="return").invoke(GO)

    assert ticket["what"] == "open"
    assert "Undone: set status (closed)" in state["messages"][-1].text
