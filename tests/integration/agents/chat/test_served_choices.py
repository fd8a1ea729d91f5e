"""``optional="ask"`` in a served graph: a chat asks its user, and a batch has nobody to ask."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from countermand import Countermand, Policy, Principal
from countermand.saga.history.load import read_report
from countermand.saga.policy.approvals import decide_approval
from countermand.testing import until
from tests.integration.agents.chat.served_runs import asked
from tests.support.restaurant import Restaurant


@pytest.mark.parametrize("keeps", [True, False])
@pytest.mark.parametrize("script", [("book:table", "drop:17"), ("book:table", "drop:17", "mail:ada")])
async def test_the_user_of_a_chat_decides_despite_four_eyes(sagas: Countermand, script: Any, keeps: bool) -> None:
    shop = Restaurant()
    served = sagas.serve(sagas.wrap(shop.graph(*script), policy=Policy(four_eyes=True)), name="restaurant")
    chat = sagas.chat(served, principal=Principal(user="ada"))
    client, saga_id = await sagas.client(), f"{chat.session}/t1"

    turn = asyncio.create_task(chat.asay("go"))
    await until(lambda: asked(sagas, saga_id))
    report = await read_report(client, saga_id)
    assert report
    (request,) = report.approvals
    assert ("there is no booking 17" in str(request.args["question"]), shop.booked) == (True, ["table"])
    await decide_approval(client, request.id, granted=keeps, by="ada")
    result = await turn

    assert (result.saga.state, shop.booked) == (("committed", ["table"]) if keeps else ("compensated", []))
    assert shop.sent == ["ada"] * (keeps and "mail:ada" in script)
    assert result.text == "Done." if keeps else "there is no booking 17" in result.text

    shop.others.add("17")
    assert (await chat.asay("go")).saga.state == "committed"


def test_a_batch_undoes_the_rest(sagas: Countermand, tmp_path: Path) -> None:
    shop = Restaurant()
    served = sagas.serve(sagas.wrap(shop.graph("book:table", "drop:17")), name="restaurant")
    (tmp_path / "lines.csv").write_text("text\ngo\n")

    # Another test may have run the same line on this Temporal server.
    sagas.run_batch(tmp_path / "lines.csv", graph=served, again=True)

    assert (shop.made, shop.booked) == (["table"], [])
