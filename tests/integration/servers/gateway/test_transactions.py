"""Transactions of MCP clients, judged by the foreign servers' own state."""

import asyncio
from collections.abc import AsyncGenerator, Generator

import pytest
from temporalio.client import Client

from countermand import SagaReport
from countermand.saga.model.serving import ToolsetInterceptor
from countermand.saga.recovery.revoke import revoke
from countermand.servers.gateway.recorded import gateway_tools
from countermand.servers.web.sagas import read_view
from countermand.testing.waiting import until
from tests.support.mcp.gateways import Gateway, Mcp, call, open_gateway, open_store, text_of
from tests.support.mcp.store import Store

RESERVE = {"do": "reserve", "undo": {"tool": "release", "args": {"id": "$.result.id"}}}
LABEL = {
    "do": "write_label",
    "before": {"tool": "read_label", "args": {"item": "$.args.item"}},
    "undo": {"tool": "write_label", "args": {"item": "$.args.item", "text": "$.before_text"}},
}
QUEUED = {"do": "write_label", "outbox": True, "approval": "never"}
KEYED = RESERVE | {
    "key": "idempotency_key",
    "rejects_late_calls": True,
    "undo": {"tool": "release", "args": {"id": "$.key"}},
}


@pytest.fixture(scope="module")
def stores(tmp_path_factory: pytest.TempPathFactory) -> Generator[tuple[tuple[Store, str], tuple[Store, str]]]:
    with open_store(tmp_path_factory.mktemp("one")) as one, open_store(tmp_path_factory.mktemp("two")) as two:
        yield one, two


@pytest.fixture(scope="module")
async def gateway(
    temporal_local: Client, tmp_path_factory: pytest.TempPathFactory, stores: tuple[tuple[Store, str], ...]
) -> AsyncGenerator[Gateway]:
    (_, one), (_, two) = stores
    config: dict[str, object] = {
        "servers": {
            "one": {
                "url": one,
                "prefix": "one_",
                "tools": [RESERVE | {"locks": ["item:{item}"]}, QUEUED],
                "errors": "refused",
            },
            "two": {"url": two, "prefix": "two_", "tools": [KEYED, LABEL]},
        }
    }
    async with open_gateway(temporal_local, tmp_path_factory.mktemp("state"), config) as running:
        yield running


@pytest.fixture
async def client(gateway: Gateway) -> AsyncGenerator[Mcp]:
    async with gateway.connect() as connected:
        yield connected


@pytest.fixture
def one(stores: tuple[tuple[Store, str], ...]) -> Store:
    return stores[0][0].emptied()


@pytest.fixture
def two(stores: tuple[tuple[Store, str], ...]) -> Store:
    return stores[1][0].emptied()


async def test_a_failed_third_call_undoes_the_calls_on_both_servers_in_reverse(
    client: Mcp, one: Store, two: Store
) -> None:
    await call(client, "begin")
    await call(client, "one_reserve", item="chair")
    await call(client, "two_reserve", item="table")
    two.set_fault("lose")

    failed = await call(client, "two_reserve", item="lamp")

    assert failed.is_error
    assert "rolled back" in text_of(failed)
    assert (one.items(), two.items()) == ([], [])
    assert two.effects() == ["reserve table", "reserve lamp", "release lamp", "release table"]
    assert one.effects() == ["reserve chair", "release chair"]


async def test_a_refused_call_leaves_the_transaction_open_and_a_commit_keeps_the_others(
    client: Mcp, one: Store
) -> None:
    await call(client, "begin")
    await call(client, "one_reserve", item="chair")
    one.set_fault("refuse")
    refused = await call(client, "one_reserve", item="lamp")

    committed = await call(client, "commit")

    assert refused.is_error
    assert "sold out" in text_of(refused)
    assert not committed.is_error
    assert one.items() == ["chair"]


async def test_two_clients_at_once_do_not_mix(gateway: Gateway, client: Mcp, one: Store) -> None:
    async with gateway.connect() as other:
        await call(client, "begin")
        await call(other, "begin")
        await call(client, "one_reserve", item="mine")
        await call(other, "one_reserve", item="theirs")

        await call(other, "abort")
        await call(client, "commit")

    assert one.items() == ["mine"]


async def test_the_last_steps_can_be_undone_alone(client: Mcp, one: Store) -> None:
    await call(client, "begin")
    for item in ("a", "b", "c"):
        await call(client, "one_reserve", item=item)

    status = await call(client, "undo_to", step=1)
    await call(client, "commit")

    assert "3. one/reserve: done, undo: done" in text_of(status)
    assert one.items() == ["a"]


async def test_what_a_disconnected_client_left_open_is_rolled_back(gateway: Gateway, one: Store) -> None:
    async with gateway.connect() as leaving:
        await call(leaving, "begin")
        await call(leaving, "one_reserve", item="chair")
        assert one.items() == ["chair"]

    async def undone() -> bool:
        return one.items() == []

    await until(undone)


async def test_without_a_transaction_a_call_is_kept_if_it_succeeds_and_undone_if_its_effect_is_unknown(
    client: Mcp, two: Store
) -> None:
    await call(client, "two_reserve", item="table")
    two.set_fault("lose")

    failed = await call(client, "two_reserve", item="lamp")

    assert failed.is_error
    assert two.items() == ["table"]


async def test_an_undo_restores_what_was_there_before(client: Mcp, two: Store) -> None:
    (two.labels / "chair").write_text("old")
    await call(client, "begin")

    await call(client, "two_write_label", item="chair", text="new")
    changed = (two.labels / "chair").read_text()
    refused = await call(client, "two_write_label", item="lamp", text="new")
    await call(client, "abort")

    assert changed == "new"
    assert (two.labels / "chair").read_text() == "old"
    assert "it could not be undone, because read_label returned: lamp has no label" in text_of(refused)
    assert not (two.labels / "lamp").exists()


async def test_invalid_arguments_are_refused_before_the_call(client: Mcp, one: Store) -> None:
    await call(client, "begin")

    refused = await call(client, "one_reserve", item=7)

    assert "not run: item: 7 is not of type" in text_of(refused)
    assert "0" not in text_of(await call(client, "status")).splitlines()[1:]
    assert one.effects() == []


async def test_a_call_that_the_client_cancels_is_undone_and_the_transaction_stays_open(client: Mcp, two: Store) -> None:
    await call(client, "begin")
    await call(client, "two_reserve", item="table")
    two.set_fault("hang")
    hanging = asyncio.create_task(call(client, "two_reserve", item="lamp"))

    async def reserved() -> bool:
        return two.items() == ["lamp", "table"]

    async def released() -> bool:
        return two.items() == ["table"]

    await until(reserved)
    hanging.cancel()
    await until(released)
    committed = await call(client, "commit")

    assert not committed.is_error
    assert two.effects() == ["reserve table", "reserve lamp", "release lamp"]


async def test_a_failed_transaction_refuses_calls_until_its_client_ends_it(client: Mcp, one: Store, two: Store) -> None:
    await call(client, "begin")
    two.set_fault("lose")
    await call(client, "two_reserve", item="lamp")

    refused, committed = await call(client, "one_reserve", item="chair"), await call(client, "commit")
    await call(client, "one_reserve", item="table")

    assert "call abort first" in text_of(refused)
    assert (committed.is_error, one.effects()) == (True, ["reserve table"])


async def test_an_undo_overwrites_no_later_change_and_a_lossy_read_stops_the_call(client: Mcp, two: Store) -> None:
    (two.labels / "chair").write_text("old")
    (two.labels / "menu").write_bytes(b"caf\xe9")
    await call(client, "begin")
    refused, _ = [await call(client, "two_write_label", item=item, text="new") for item in ("menu", "chair")]
    (two.labels / "chair").write_text("by a person")

    aborted = await call(client, "abort")

    assert "not UTF-8" in text_of(refused)
    assert aborted.is_error
    assert "changed since the call; nothing was restored" in text_of(aborted)
    assert [(two.labels / item).read_bytes() for item in ("menu", "chair")] == [b"caf\xe9", b"by a person"]


async def test_a_client_without_a_transaction_undoes_its_last_calls(client: Mcp, one: Store) -> None:
    for item in "abc":
        await call(client, "one_reserve", item=item)
    await call(client, "one_held")

    undone, too_many = [await call(client, "undo_last", calls=2) for _ in range(2)]

    assert not undone.is_error
    assert "1 call can be undone" in text_of(too_many)
    assert one.effects()[3:] == ["release c", "release b"]


@pytest.mark.parametrize(
    ("tool", "reason"), [("one_reserve", "the lock item:sofa"), ("one_ship", "countermand approvals")]
)
async def test_a_client_learns_why_it_waits(gateway: Gateway, client: Mcp, one: Store, tool: str, reason: str) -> None:
    reasons = asyncio.Queue[str]()

    async def report(progress: float, total: float | None, message: str | None) -> None:  # noqa: ARG001 - a protocol
        reasons.put_nowait(message or "")

    await call(client, "begin")
    await call(client, "one_reserve", item="sofa")
    async with gateway.connect() as other:
        await call(other, "begin")
        waiting = asyncio.create_task(other.call_tool_mcp(tool, {"item": "sofa"}, progress_handler=report))

        assert reason in await reasons.get()

        await call(other, "abort")
        await waiting
    await call(client, "abort")
    assert one.effects() == ["reserve sofa", "release sofa"]


async def test_the_page_finds_the_gateways_tools_and_can_revoke(gateway: Gateway, client: Mcp, one: Store) -> None:
    await call(client, "begin")
    await call(client, "one_reserve", item="chair")
    saga_id = SagaReport.model_validate((await call(client, "commit")).structured_content).id
    temporal, tools = gateway.temporal, ToolsetInterceptor(gateway_tools(gateway.settings.state_folder))
    page = Client(temporal.service_client, data_converter=temporal.data_converter, interceptors=[tools])
    await page.get_workflow_handle(saga_id).result()

    (step,) = (await read_view(page, saga_id)).steps
    await revoke(page, saga_id, by="page", actor="operator:ada", reason="test")

    assert (step.effect, step.undo.how, one.items()) == ("compensable", "Call release.", [])


async def test_a_call_in_the_outbox_waits_for_the_commit(client: Mcp, one: Store) -> None:
    for ending in ("abort", "commit"):
        await call(client, "begin")
        assert "Not done yet" in text_of(await call(client, "one_write_label", item=ending, text="new"))
        await call(client, ending)

    assert text_of(await call(client, "one_write_label", item="alone", text="new")) == "written"
    assert sorted(label.name for label in one.labels.iterdir()) == ["alone", "commit"]
