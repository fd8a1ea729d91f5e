"""A command that only reads imports no more than it needs, and still shows what only the application knows."""

from pathlib import Path

from countermand.cli.terminal.console import COMMITTED, COMPENSATED
from tests.support.commands import CommandResult, Commands

APP = '''
from langchain.agents import create_agent

from countermand import Countermand, FrozenModel, Money, ToolRefused, compensable
from countermand.testing import ScriptedModel

class Payment(FrozenModel):
    amount: Money

@compensable(undo=lambda call: None, refusals=())
def book(item: str) -> str:
    """Book an item."""
    if item == "sold out":
        raise ToolRefused("it is sold out")
    return item

@compensable(undo=lambda call: None, money="capture", refusals=())
def charge() -> Payment:
    """Charge a card."""
    return Payment(amount=Money(amount=1250, currency="usd"))

sagas = Countermand(name="travel")
fails = sagas.wrap(create_agent(ScriptedModel.calling("book", {"item": "flight"}, {"item": "sold out"}), [book]))
pays = sagas.wrap(create_agent(ScriptedModel.calling("charge", {}), [charge]))
'''

FOR_RUNNING = {"langchain", "langchain_core", "langgraph", "langsmith", "redis", "openpyxl"}


def imported_by(command: CommandResult) -> set[str]:
    """The modules that Python has listed because of ``PYTHONPROFILEIMPORTTIME``."""
    return {line.rpartition("|")[2].strip() for line in command.err.splitlines() if line.startswith("import time:")}


async def test_only_a_step_with_money_makes_a_reading_command_import_the_application(tmp_path: Path) -> None:
    (tmp_path / "app.py").write_text(APP)
    (tmp_path / "orders.csv").write_text("id,text\na,Go\n")
    commands = Commands(tmp_path / "state")
    reader = Commands(commands.folder, {"PYTHONPROFILEIMPORTTIME": "1", "COUNTERMAND_APP": "app:sagas"}, cold=True)

    async with commands.up():
        for graph, code in (("fails", COMPENSATED), ("pays", COMMITTED)):
            ran = await commands.run("batch", "run", "orders.csv", "--batch", graph, f"--graph=app:{graph}", "--again")
            assert ran.code == code, ran.err

        for arguments, shown in (
            ("saga list", "fails/a"),
            ("saga show fails/a", "fails/a: compensated"),
            ("batch list", "1 committed"),
            ("batch status fails", "1 line failed at book"),
            ("batch status pays", "12.50 USD charged"),
        ):
            read = await reader.run(*arguments.split())
            assert shown in read.out
            assert "temporalio.client" in imported_by(read)
            assert not FOR_RUNNING & imported_by(read), arguments

        assert "12.50 USD" in (await reader.run("saga", "show", "pays/a")).out


async def test_the_help_of_batch_run_imports_no_client(tmp_path: Path) -> None:
    commands = Commands(tmp_path / "state", {"PYTHONPROFILEIMPORTTIME": "1"}, cold=True)

    shown = await commands.run("batch", "run", "--help")

    assert "--concurrency" in shown.out
    assert "cyclopts" in imported_by(shown)
    assert not {*FOR_RUNNING, "temporalio", "sqlalchemy"} & imported_by(shown)
