"""On the embedded servers, which require signatures, an application's own code can complete and decide steps."""

import asyncio
import uuid
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from countermand import Countermand, Pending, SagaRolledBack, ToolRefused, compensable
from countermand.operations import ResidualAction, ResidualDecision, StepCompletion, complete, decide
from countermand.settings import Settings
from tests.support.commands import Commands
from tests.support.declarations import RAISES


async def test_its_client_signs_completions_and_decisions(tmp_path: Path) -> None:
    loop = asyncio.get_running_loop()
    sent = asyncio.Queue[str]()

    def recall(_call: object) -> None:
        raise ToolRefused("the bank has paid it out")

    @compensable(undo=recall, **RAISES)
    def transfer(idempotency_key: str) -> dict[str, str] | Pending:
        """Send money."""
        loop.call_soon_threadsafe(sent.put_nowait, idempotency_key)
        return Pending(reference="tr_1", deadline=datetime.now(UTC) + timedelta(minutes=5))

    async def fail_after_transfer(sagas: Countermand) -> None:
        async with sagas.transaction():
            raise LookupError(await transfer.ainvoke({}))

    commands = Commands(tmp_path / "state", {})
    settings = Settings(state_folder=tmp_path / "state")
    async with commands.up(), Countermand(transfer, name=uuid.uuid4().hex, settings=settings) as sagas:
        client = await sagas.client()
        run = asyncio.create_task(fail_after_transfer(sagas))

        await complete(client, StepCompletion(key=await sent.get(), status="done", result={"transfer": "tr_1"}))
        with pytest.raises(SagaRolledBack, match="tr_1") as stopped:
            await run

        decision = ResidualDecision(step_no=1, choice=ResidualAction.GIVE_UP, by="grace", reason="it is spent")
        assert (await decide(client, stopped.value.report.id, decision)).settled
