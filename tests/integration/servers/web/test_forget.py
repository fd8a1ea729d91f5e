"""A customer is erased from Temporal, Redis and the database; others and the audit log are not."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from countermand import Principal, SagaState, TenantScope
from countermand.agents.batch.client import handle_of
from countermand.agents.batch.store import ALL, BatchNotFound, load_batch
from countermand.agents.chat.attachments import file_block
from countermand.agents.chat.session_state import SendMessageRequest, TurnState
from countermand.agents.chat.store import messages_of
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.cache.connection import RedisConnection
from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.runtime.erasure import ErasureRefused, ErasureReport, forget
from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import LOG_FILE, SALTS_FILE, SaltStore
from countermand.saga.audit.verify import verify
from countermand.saga.history.runs import describe_workflow
from countermand.saga.model.pending import StepCompletion
from countermand.saga.policy.approvals import pending_approvals
from countermand.saga.recovery.completion_delivery import complete
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing.servers import until
from tests.support.audit.audited_sagas import in_the_log
from tests.support.servers.redis_servers import PATIENT, RedisServer
from tests.support.servers.web_shop import Shop


def database_files(folder: Path) -> bytes:
    return b"".join(file.read_bytes() for file in folder.glob("audit.db*"))


async def test_a_user_is_erased_once_their_sagas_have_ended(
    shop: Shop, page_valkey: RedisServer, tmp_path: Path
) -> None:
    client = shop.served.client
    bobs = await shop.say("order", "hello", "customer-other")
    chat = replace(shop.served.site.template, session=shop.tenant, tenant=shop.tenant)
    file = file_block("address.txt", b"Ada lives in London")
    await chat.result(await chat.say(SendMessageRequest(turn_id="1", text="hello", by="ada", attachments=(file,))))
    quote = await shop.say("order", shop.served.order())
    order = await shop.say("order", "yes", wait=False)
    session = order.partition("/")[0]

    async def has_asked() -> bool:
        return bool((await pending_approvals(client, owner=TenantScope(tenant=shop.tenant))).requests)

    await until(has_asked)

    key = (await read_saga(client, quote)).steps[0].call.key
    await complete(client, StepCompletion(key=key, status="failed", reason="Ada has no funds", by="bank"))

    async def completions() -> list[str]:
        return [run.id async for run in client.list_workflows(f"WorkflowId STARTS_WITH 'completion/{quote}'")]

    await until(completions)
    (completion,) = await completions()

    async def ended() -> bool:
        return (await client.get_workflow_handle(session).query(ChatSession.status)).turns[-1].state is TurnState.ENDED

    async def deleted() -> bool:
        return not [name for name in (session, quote, order, completion) if await describe_workflow(client, name)]

    async with RedisConnection(page_valkey.url, PATIENT) as redis:
        with (
            closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
            closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
        ):
            with pytest.raises(ErasureRefused, match="has not ended, so nothing was erased"):
                await forget(client, redis, salts, threads, user="ada", tenant=shop.tenant)
            await shop.post("/api/stop", {"saga": order})
            await until(ended)
            await in_the_log(tmp_path, order, SagaState.COMPENSATED)
            assert await redis.redis.keys(f"*{session}*")
            with closing(sqlite3.connect(tmp_path / LOG_FILE)) as database:
                of_order = "SELECT line FROM saga_closings JOIN saga_records ON record = id WHERE saga = ?"
                # The start of an envelope has its data key.
                (data_key,) = [line[:64] for (line,) in database.execute(of_order, [order])]
            assert data_key in database_files(tmp_path)

            erased = await forget(client, redis, salts, threads, user="ada", tenant=shop.tenant)

            assert erased == ErasureReport(conversations=2, batches=0, sagas=3)
            assert [saga for saga in (quote, order, bobs) if salts.forget(saga)] == [bobs]
            assert messages_of(Principal(user="ada", tenant=shop.tenant), threads) == set()
        assert await redis.redis.keys(f"*{session}*") == []
    assert data_key not in database_files(tmp_path)
    await until(deleted)
    assert await describe_workflow(client, bobs.partition("/")[0])
    with read_log(tmp_path / LOG_FILE) as log:
        assert log.leaves_of(order)
        assert verify(log, read_keyring(tmp_path / KEYRING_FILE)).findings == ()


async def test_a_salt_that_is_in_another_database_is_reported(
    shop: Shop, page_valkey: RedisServer, tmp_path: Path
) -> None:
    quote = await shop.say("order", shop.served.order())
    await in_the_log(tmp_path, quote, SagaState.COMMITTED)

    async with RedisConnection(page_valkey.url, PATIENT) as redis:
        with (
            closing(SaltStore(tmp_path / "other-salts.db")) as salts,
            closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
        ):
            erased = await forget(shop.served.client, redis, salts, threads, user="ada", tenant=shop.tenant)

    assert erased.salts_not_found == (quote,)
    with closing(SaltStore(tmp_path / SALTS_FILE)) as salts:
        assert salts.forget(quote)


async def test_a_batch_is_erased_without_another_tenants_equal_lines(
    shop: Shop, page_valkey: RedisServer, tmp_path: Path
) -> None:
    client = shop.served.client
    uploads = [
        await shop.post("/api/batches", {"name": "a.csv", "content": "text\nhello"}, caller)
        for caller in ("operator-own", "operator-foreign")
    ]
    own, foreign = [upload.json()["batch"] for upload in uploads]
    await handle_of(client, own).result()

    async def deleted() -> bool:
        return await describe_workflow(client, f"batch/{own}") is None

    async def listed() -> int:
        return (await client.count_workflows(f"WorkflowId = 'batch/{own}'")).count

    await until(listed)
    async with RedisConnection(page_valkey.url, PATIENT) as redis:
        with (
            closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
            closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
        ):
            await forget(client, redis, salts, threads, user="ada", tenant=shop.tenant)

    await until(deleted)
    with pytest.raises(BatchNotFound):
        await load_batch(client, own)
    assert [item.line.text for item in (await load_batch(client, foreign, ALL)).items] == ["hello"]
