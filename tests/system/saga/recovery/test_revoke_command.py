"""``countermand saga revoke`` leaves a saga that a later one relies on."""

import asyncio
import os
import sys
import uuid
from pathlib import Path

from temporalio.client import Client

from countermand import Countermand
from tests.support.own_graphs import settings_for
from tests.support.providers.dependent_orders import Shop


async def test_the_command_names_the_later_saga_and_undoes_nothing(temporal_local: Client, tmp_path: Path) -> None:
    settings = settings_for(temporal_local, tmp_path)

    async def revoke(*arguments: str) -> tuple[int | None, str]:
        command = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "countermand", "saga", "revoke", *arguments),
            env=os.environ | settings.environment,
            cwd=tmp_path,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output, _ = await command.communicate()
        return command.returncode, " ".join(output.decode().split())

    async with Countermand(settings=settings, name=uuid.uuid4().hex) as sagas:
        shop = Shop(sagas)
        first, second = [await asyncio.to_thread(shop.commit, "set_plan:pro") for _ in range(2)]

        _, refusal = await revoke(second)
        exit_code, preview = await revoke(first, "--yes")

        assert "nobody can confirm the preview" in refusal
        assert (exit_code, f"set_plan of {second}" in preview, shop.provider.account["plan"]) == (4, True, "pro")
        assert ((await revoke("--user", "ada", "--yes"))[0], shop.provider.account["plan"]) == (0, "free")
