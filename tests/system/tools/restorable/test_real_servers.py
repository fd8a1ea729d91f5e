"""``restorable`` on servers that we did not write, with the tools of two examples. The servers judge."""

import asyncio
import runpy
import sys
from collections import Counter
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand import Countermand, SagaReport, SagaState
from countermand.operations import ResidualAction, ResidualDecision, decide, settled
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.reports import Residual, ResidualStatus
from countermand.saga.workflows.messages import TransactionResult
from tests.support.own_graphs import settings_for
from tests.support.servers.third_party import serve_gitea, serve_radicale
from tests.system.tools.restorable import random_runs
from tests.system.tools.restorable.random_runs import Event
from tests.system.tools.restorable.sites import SITES, Site, State


@pytest.fixture(scope="module", params=SITES)
async def server(
    request: pytest.FixtureRequest, temporal_local: Client, tmp_path_factory: pytest.TempPathFactory
) -> AsyncGenerator[str]:
    """The name of a running server. The environment has its address, and Countermand's settings."""
    serve = {"gitea": serve_gitea, "radicale": serve_radicale}[request.param]
    settings = settings_for(temporal_local, tmp_path_factory.mktemp("state"))
    async with serve(tmp_path_factory.mktemp(request.param)) as address:
        with pytest.MonkeyPatch.context() as patch:
            for variable, value in (address | settings.environment).items():
                patch.setenv(variable, value)
            yield request.param


def test_an_example_leaves_everything_as_it_was(
    server: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    site = SITES[server]()
    monkeypatch.chdir(site.folder)
    monkeypatch.syspath_prepend(site.folder)
    monkeypatch.setattr(sys, "argv", list(site.failing_run))
    site.prepare("example")
    before = site.state("example")

    runpy.run_path(site.failing_run[0], run_name="__main__")

    assert capsys.readouterr().out.startswith("compensated: ")
    assert site.state("example") == before


@pytest.mark.timeout(3600)
async def test_random_runs_lose_no_change_of_a_person(server: str, tmp_path: Path, full: bool) -> None:
    site = SITES[server]()
    before: dict[str, State] = {}
    for run in (f"run-{number:03}" for number in range(500 if full else 6)):
        site.prepare(run)
        before[run] = site.state(run)
        (tmp_path / f"{run}.request").touch()
    figures = Counter[str]()

    async with random_runs.application(site) as sagas:
        command = (sys.executable, "-m", random_runs.__name__, server, tmp_path)
        processes = await asyncio.create_subprocess_exec(*command, cwd=Path(__file__).parents[4])
        assert await processes.wait() == 0
        for run, state in before.items():
            log = [*map(Event.model_validate_json, (tmp_path / f"{run}.log").read_text().splitlines())]
            figures.update(event.fault or "edits" for event in log if event.fault or event.edited)
            figures.update(await _judge(sagas, site, run, state, log))

    print(server, dict(figures))  # noqa: T201 - the figures of a run
    assert figures["compensated"]


async def _judge(sagas: Countermand, site: Site, run: str, before: State, log: list[Event]) -> list[str]:
    """Check that the server has its first state with the person's edits, and return what to count.

    An operator first keeps the person's side of each conflict. Only what the report has named may differ then.
    """
    client = await sagas.client()
    ended = await if_found(client.get_workflow_handle(log[0].saga, result_type=TransactionResult).result())
    assert ended, run
    report = await settled(client, ended.report)
    left = await _concede(sagas, report)
    edits = {field: event for event in log for field in event.edited}
    expected = before | {field: event.edited[field] for field, event in edits.items()}
    found = site.state(run)

    races = {"during a call", *([] if site.has_versions else ["between an undo's read and its write"])}
    counted = [str(report.state), *{f"runs with {residual.status}" for residual in left}]
    for field in {field for field in expected | found if expected.get(field) != found.get(field)}:
        if field in edits and edits[field].when in races:
            counted.append(f"lost {edits[field].when}")
        elif field in edits and field not in found and _names(left, {"delete_event"}):
            counted.append("deleted, and reported")
        else:
            is_reported = field not in edits and _names(left, site.creates if field in found else {"delete_event"})
            is_whole_object = (field in before) != (field in found)
            story = "\n".join(event.model_dump_json(exclude_defaults=True) for event in log)
            assert is_reported and is_whole_object, (  # noqa: PT018 - one claim
                f"{run}: {field} is {found.get(field)!r}, not {expected.get(field)!r}\n{story}\n{left}"
            )
    if not any(event.edited or event.fault == "kill" for event in log):
        assert report.state is SagaState.COMPENSATED, f"{run}: {left}"
        counted += {"runs with only lost answers" for event in log if event.fault}
    return counted


def _names(residuals: list[Residual], tools: frozenset[str] | set[str]) -> bool:
    return any(residual.tool in tools for residual in residuals)


async def _concede(sagas: Countermand, report: SagaReport) -> list[Residual]:
    """Decide each residual without changing anything at the server, so that the rollback ends. Returns them."""
    client = await sagas.client()
    decided: list[Residual] = []
    while report.state is SagaState.NEEDS_ATTENTION:
        undecided = {ResidualStatus.CONFLICT, ResidualStatus.IN_DOUBT, ResidualStatus.FAILED}
        for residual in (residual for residual in report.residuals if residual.status in undecided):
            choice = ResidualAction.KEEP if residual.conflict else ResidualAction.DONE_BY_HAND
            # This operator leaves the effect at the server for the judge to see, so a probe still finds it.
            decision = ResidualDecision(
                step_no=residual.step_no, choice=choice, by="operator", reason="seen", despite_probe=True
            )
            result = await decide(client, report.id, decision)
            assert result.settled, result.detail
            decided.append(residual)
        report = await settled(client, await sagas.areport(report.id))
    return decided
