"""An operator finds an order by its number, reads it, and decides it, on the command line."""

import json
import shlex
import uuid
from pathlib import Path

from temporalio.client import Client

from countermand import Countermand, Principal
from tests.support.commands import Commands
from tests.support.own_graphs import settings_for
from tests.support.providers.guest_house import GuestHouse


async def test_an_order_is_found_and_settled_with_a_suggested_command(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)
    commands = Commands(tmp_path, {**settings.environment, "COUNTERMAND_APP": ""})
    house, name = GuestHouse(refuses_to_cancel=True), uuid.uuid4().hex
    async with Countermand(*house.tools.values(), name=name, settings=settings) as sagas:
        saga_id = await house.fail_an_order(sagas)

        (found,) = json.loads((await commands.run("saga", "list", str(house.number), "--json")).out)
        shown = (await commands.run("saga", "show", str(house.number))).out
        (suggested,) = [line for line in shown.splitlines() if line.startswith("  Leave it: countermand ")]
        decided = await commands.run(*shlex.split(suggested.partition("countermand ")[2]))

        assert (found["id"], found["user"], found["application"]) == (saga_id, "ada", name)
        assert f"order id {house.number}" in shown
        assert (decided.code, (await commands.run("saga", "show", saga_id)).code, len(house.rooms)) == (0, 8, 1)


async def test_an_id_that_two_sagas_share_revokes_neither(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)
    commands = Commands(tmp_path, {**settings.environment, "COUNTERMAND_APP": ""})
    house = GuestHouse()
    async with Countermand(*house.tools.values(), name=uuid.uuid4().hex, settings=settings) as sagas:
        for guest in "ada", "bob":
            async with sagas.transaction(principal=Principal(user=guest)):
                await house.tools["book_room"].ainvoke({"guest": guest, "nights": 1})

        refused = await commands.run("saga", "revoke", str(house.number), "--yes")
        listed = await commands.run("saga", "list", str(house.number), "--limit", "1")

    assert (refused.code, "2 sagas have this id" in refused.err, len(house.rooms)) == (2, True, 2)
    assert ("bob, nights 1" in listed.out, "There are more than 1" in listed.err) == (True, True)
