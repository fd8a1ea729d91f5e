"""``make test-compose``: the real compose.yaml with a user's graph, on the engine that ``docker`` reaches.

The scenarios share one stack, and run in this order. Each is judged by the provider's bookings.
"""

import asyncio
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest

from countermand.agents.batch.state import BatchSettings
from tests.compose.stack import TRIP, Stack, eventually
from tests.support.deployment import ROOT, metrics_of_the_dashboard
from tests.support.servers.redis_servers import free_port

UP = "docker compose up --build --wait"
RELEASE = shlex.join([sys.executable, str(ROOT / "deploy" / "release.py")])
OUTAGE_SECONDS = LEASE_SECONDS = 30
DRAINAGE_SECONDS = 20
LONGEST_TURN_SECONDS = 45
"""It includes the restart of the page."""
BATCH = 100
CONCURRENCY: int = BatchSettings.model_fields["concurrency"].default
GUIDE = (ROOT / "docs" / "guides" / "backups.md").read_text("utf-8")


def from_the_guide(word: str) -> str:
    """Its block of commands with this word."""
    (block,) = [block for block in re.findall(r"```sh\n(.*?)```", GUIDE, re.DOTALL) if word in block]
    return block


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stack]:
    application = shutil.copytree(Path(__file__).parent / "application", tmp_path_factory.mktemp("user") / "My trips")
    (application / ".env").write_text("PROVIDER_URL=http://provider:8000\nCOUNTERMAND_REDIS_URL=redis://localhost\n")
    (application / "compose.yaml").write_text("services: {their-own: {image: never-started}}")
    subprocess.run([sys.executable, ROOT / "deploy" / "init.py"], cwd=application, check=True)
    stack = Stack(application / "countermand-deploy", free_port(), free_port())
    try:
        assert not re.findall(r".*(?:pull access denied|Warning|level=warning).*", stack.shell(UP))
        yield stack
    finally:
        print(stack.shell("docker compose logs --tail 60"))  # noqa: T201 - pytest shows it after a failure
        stack.shell("docker compose down --volumes --timeout 1; . ./.env; docker rmi $COMPOSE_PROJECT_NAME || true")


def test_the_image_has_the_applications_packages_and_none_of_its_secrets(stack: Stack) -> None:
    files = stack.shell("docker compose exec -T worker python -c 'import humanize, os; print(*os.listdir())'").split()

    assert {"app.py", "countermand-deploy"} & {*files} == {"app.py"}
    assert re.fullmatch(r"COUNTERMAND_BUILD_ID=[0-9a-f]{12}\n", stack.shell("docker compose exec -T worker cat .env"))


async def test_an_order_and_a_rollback_through_the_page(stack: Stack) -> None:
    placed, failed = await stack.order("Oslo"), await stack.order("Nowhere")

    assert (await stack.outcome(placed), await stack.booked("Oslo")) == ("committed", TRIP)
    assert (await stack.outcome(failed), await stack.booked("Nowhere")) == ("compensated", [])
    assert len(await stack.calls("Nowhere")) == 2
    await eventually(lambda: has_receipts(stack, placed))
    assert "error" not in {finding["status"] for finding in json.loads(stack.countermand("doctor --json"))}


async def has_receipts(stack: Stack, saga: str) -> bool:
    return [receipt["problems"] for receipt in (await stack.api(f"audit/{saga}"))["receipts"]] == [[]]


async def test_a_release_under_a_batch_rolls_no_order_back(stack: Stack) -> None:
    stack.edit('RELEASE = "first"', 'RELEASE = "second"')
    cities = [f"Town{number:03}" for number in range(BATCH)]
    lines = "\n".join(json.dumps({"text": city}) for city in cities)
    old, old_page = stack.workers(), stack.page()
    # A fast machine would finish the batch before the new build is active. These orders fill its slots until then.
    held = cities[CONCURRENCY : 2 * CONCURRENCY]
    for city in held:
        await stack.provider("hold", what=f"hotel {city}")

    async def has_new_workers() -> bool:
        return bool(stack.workers() - old)

    async def is_new_build_active() -> bool:
        # A release replaces the page right after it has activated the build.
        return stack.page() != old_page

    releasing = asyncio.create_task(asyncio.to_thread(stack.shell, RELEASE))
    await eventually(has_new_workers)
    await stack.api("batches", {"name": "towns.jsonl", "content": lines})
    await eventually(is_new_build_active)
    for city in held:
        await stack.release(city)
    await releasing

    async def has_ended() -> bool:
        running = [(await stack.api(f"sagas?state={state}"))["sagas"] for state in ("open", "compensating")]
        return len({call["city"] for call in await stack.calls("Town")}) == BATCH and not any(running)

    await eventually(has_ended)
    rolled_back = [line["id"] for line in (await stack.api("sagas?state=compensated"))["sagas"] if "town" in line["id"]]
    assert not rolled_back, stack.countermand(f"saga show {rolled_back[0]}")
    calls = await stack.calls("Town")
    assert [call for call in calls if call["cancelled"]] == []
    assert sorted((call["city"], call["item"]) for call in calls) == [(city, item) for city in cities for item in TRIP]
    # The batch has moved to the new build, but none of its orders has.
    assert {call["release"] for call in calls} == {"first", "second"}
    assert len({(call["city"], call["release"]) for call in calls}) == BATCH
    script = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:9464/metrics').read().decode())"
    served = stack.shell(f'docker compose exec -T worker python -c "{script}"')
    assert [name for name in metrics_of_the_dashboard("temporal") if name not in served] == []


async def test_an_order_outlives_its_killed_container(stack: Stack) -> None:
    saga = await stack.order_until_the_hotel("Rome")
    container = (await stack.calls("Rome"))[-1]["host"]

    stack.shell(f"docker kill {container}")
    await stack.release("Rome")

    assert (await stack.outcome(saga), await stack.booked("Rome")) == ("committed", TRIP)
    assert (await stack.calls("Rome"))[-1]["host"] != container
    stack.shell(f"docker start {container}")


async def test_orders_continue_while_redis_is_stopped(stack: Stack) -> None:
    before = await stack.order_until_the_hotel("Riga")

    stack.shell("docker compose stop redis")
    outage = asyncio.create_task(asyncio.sleep(OUTAGE_SECONDS))
    await stack.release("Riga")
    during = await stack.order("Bern")

    assert (await stack.outcome(before), await stack.booked("Riga")) == ("committed", TRIP)
    assert (await stack.outcome(during), await stack.booked("Bern")) == ("committed", TRIP)
    await outage
    stack.shell("docker compose start redis")


async def test_an_order_ends_as_reported_after_postgresql_was_stopped(stack: Stack) -> None:
    saga = await stack.order_until_the_hotel("Graz")

    stack.shell("docker compose stop postgresql")
    await stack.release("Graz")
    refused, _ = await asyncio.gather(stack.request("sagas"), asyncio.sleep(OUTAGE_SECONDS), return_exceptions=True)
    stack.shell("docker compose start postgresql")

    assert isinstance(refused, httpx2.Response)
    assert refused.status_code == 503
    # Temporal stops with its database, for as long as a saga's lease: so the order may be rolled back.
    assert (await stack.outcome(saga), await stack.booked("Graz")) in [("committed", TRIP), ("compensated", [])]
    assert (await stack.outcome(await stack.order("Linz")), await stack.booked("Linz")) == ("committed", TRIP)
    await eventually(lambda: has_receipts(stack, saga))
    stack.countermand("audit verify")
    assert json.loads(stack.countermand("saga reconcile --json"))["effects"] == len(await stack.booked(""))


async def test_the_page_does_not_name_a_database_that_refuses_it(stack: Stack) -> None:
    psql = "docker compose exec -T postgresql psql -c"
    stack.shell(f"{psql} 'ALTER DATABASE audit ALLOW_CONNECTIONS false'")
    disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'audit'"
    stack.shell(f'{psql} "{disconnect}"')

    refused = await stack.request("sagas")

    stack.shell(f"{psql} 'ALTER DATABASE audit ALLOW_CONNECTIONS true'")
    assert (refused.status_code, "postgresql" in refused.text) == (503, False)


async def test_a_restored_backup_undoes_nothing_and_reports_nothing_false(stack: Stack) -> None:
    open_in_backup = await stack.order_until_the_hotel("Kyiv")
    stack.shell(from_the_guide("pg_basebackup"))
    await stack.release("Kyiv")
    not_in_backup = await stack.order("Lyon")
    assert [await stack.outcome(open_in_backup), await stack.outcome(not_in_backup)] == ["committed"] * 2
    await eventually(lambda: has_receipts(stack, not_in_backup))
    before = await stack.provider("list")

    assert f"held: {open_in_backup}" in stack.shell(from_the_guide("worker admin restore"))

    # An undeclared restore would roll the order back once its lease has expired.
    await asyncio.sleep(LEASE_SECONDS + 10)
    assert await stack.provider("list") == before
    assert [await stack.state(open_in_backup), await stack.state(not_in_backup)] == ["needs_attention", None]
    findings = json.loads(stack.countermand("saga reconcile --json", codes=(4,)))["findings"]
    unknown = {
        call["key"] for call in before if call["city"] == "Lyon" or (call["city"], call["item"]) == ("Kyiv", "car")
    }
    assert {finding["key"] for finding in findings} == unknown
    stack.countermand(f"saga resolve {open_in_backup} 999 --accept --reason complete")
    assert (await stack.outcome(await stack.order("Bonn")), await stack.booked("Bonn")) == ("committed", TRIP)
    assert (await stack.state(open_in_backup), await stack.booked("Kyiv")) == ("committed", TRIP)
    assert "declared a restore" in stack.countermand("audit verify")
    stack.countermand("doctor")


async def test_a_release_that_could_not_undo_earlier_orders_is_refused(stack: Stack) -> None:
    old = stack.workers()
    stack.edit('TOOL = "book"', 'TOOL = "reserve"')

    assert "book: unknown tool" in stack.shell(RELEASE, codes=(1,))

    assert stack.workers() == old
    assert 'TOOL = "book"' in stack.shell("docker compose run --rm --no-deps -T --entrypoint cat worker app.py")
    assert (await stack.outcome(await stack.order("Gent")), await stack.made_by("Gent")) == ("committed", {"second"})


async def test_an_open_saga_ends_on_its_build_while_a_release_renames_its_node_and_its_tool(stack: Stack) -> None:
    waiting = await stack.order_until_the_question("Askim")
    old = stack.workers()
    stack.edit('RELEASE = "second"', 'RELEASE = "third"')
    stack.edit('PLANNER = "plan"', 'PLANNER = "decide"')
    # Earlier orders can still be revoked.
    stack.edit("undoable = compensable(", 'undoable = compensable(formerly="book",')

    releasing = asyncio.create_task(asyncio.to_thread(stack.shell, RELEASE))
    ordering = asyncio.create_task(order_throughout(stack, releasing))

    async def is_draining() -> bool:
        assert not releasing.done(), releasing.result()
        return "rollout.py drain" in await asyncio.to_thread(
            stack.shell, f"for id in {' '.join(old)}; do docker top $id; done"
        )

    await eventually(is_draining)
    # Temporal has had the time to find a build drained, but this one is not.
    await asyncio.sleep(DRAINAGE_SECONDS)
    assert old < stack.workers()
    await stack.agree(waiting)
    await releasing
    cities = await ordering

    assert (await stack.outcome(waiting), await stack.booked("Askim")) == ("committed", TRIP)
    assert {(call["release"], call["tool"]) for call in await stack.calls("Askim")} == {("second", "book")}
    builds = [await stack.made_by(city) for city in cities]
    assert builds == sorted(builds, key=sorted)
    assert {frozenset(build) for build in builds} == {frozenset({"second"}), frozenset({"third"})}
    assert (len(stack.workers()), stack.workers() & old) == (2, set())
    stack.countermand("doctor")
    # The new build reads and undoes what the old one has done, and continues its conversations.
    stack.countermand(f"saga revoke {waiting} --reason test --yes")
    assert await stack.booked("Askim") == []
    assert await stack.outcome(await stack.order("Gent")) == "committed"
    assert await stack.made_by("Gent") == {"second", "third"}


async def order_throughout(stack: Stack, releasing: asyncio.Task[str]) -> list[str]:
    """Place one order after the other until a release has ended, and return their cities."""
    cities: list[str] = []
    while not releasing.done():
        city = f"Port{len(cities):03}"
        began = time.monotonic()
        assert (await stack.outcome(await stack.order(city)), await stack.booked(city)) == ("committed", TRIP)
        assert time.monotonic() - began < LONGEST_TURN_SECONDS
        cities.append(city)
        # Within the page's quota.
        await asyncio.sleep(2)
    return cities


async def test_after_a_plain_up_new_orders_run_and_doctor_names_the_way_out_for_open_ones(stack: Stack) -> None:
    waiting = await stack.order_until_the_question("Askeby")
    stack.edit('RELEASE = "third"', 'RELEASE = "fourth"')

    stack.shell(UP)

    assert (await stack.outcome(await stack.order("Metz")), await stack.made_by("Metz")) == ("committed", {"fourth"})
    assert "move them to the current build" in stack.countermand("doctor", codes=(1,))
    stack.shell(
        "docker compose run --rm --no-deps -T temporal-namespace "
        f"temporal workflow update-options --versioning-override-behavior auto_upgrade --workflow-id {waiting}"
    )
    await stack.agree(waiting)
    assert (await stack.outcome(waiting), await stack.booked("Askeby")) == ("committed", TRIP)
    stack.countermand("doctor")
