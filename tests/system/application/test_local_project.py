"""An operator's commands in a project's folder, on embedded servers and without a worker."""

import json
from pathlib import Path

from tests.support.commands import Commands

APP = """
from pathlib import Path

from langgraph.func import entrypoint

from countermand import Countermand, compensable
from countermand.tools import ListedEffect

async def stray_booking():
    return [ListedEffect(key="by-hand", kind="booking", id="b1")]

@compensable(undo=lambda call: Path(call.args["what"]).unlink(), list_effects=stray_booking)
def book(what: str) -> None:
    Path(what).touch()

@compensable(undo=lambda _: None, provider="insurer")
def insure() -> None: ...

sagas = Countermand(book, insure)

@entrypoint()
def agent(request: str) -> None:
    book(request)
    insure()
"""


async def test_revoke_and_reconcile_use_the_tools_of_the_project(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "langgraph.json").write_text(json.dumps({"graphs": {"travel": "./app.py:agent"}}))
    # The embedded workers have no tool of this provider, and must start all the same.
    commands = Commands(tmp_path / "state", {"COUNTERMAND_PROVIDER_RATES": "insurer=50"})
    try:
        await commands.run("chat", "--session", "ada", "-m", "flight")
        assert (tmp_path / "flight").exists()

        await commands.run("saga", "revoke", "ada/t1", "--yes")
        assert not (tmp_path / "flight").exists()

        (tmp_path / ".env").write_text("COUNTERMAND_APP=travel")
        compared = json.loads((await commands.run("saga", "reconcile", "--json")).out)
    finally:
        await commands.run("down")

    assert ([finding["id"] for finding in compared["findings"]], compared["unlisted"]) == (["b1"], ["insure"])
