"""Each alert of deploy/observe/alerts.yaml fires when it should and only then, as Prometheus evaluates it."""

import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest
import yaml

from tests.support.programs import PROMTOOL

RULES = Path(__file__).parents[3] / "deploy/observe/alerts.yaml"


class Story(NamedTuple):
    """Half an hour of metrics, in promtool's notation with one sample a minute, and what fires at its end."""

    series: dict[str, str]
    firing: str = ""


def of(worker: str, metric: str, labels: str = 'namespace="shop"') -> str:
    return f'countermand_{metric}{{instance="{worker}",{labels}}}'


SWEEP = of("a", "last_sweep_seconds")
FAILED = of("a", "undos_total", 'tool="book",outcome="failed"')
COMMITTED = of("a", "sagas_total", 'state="committed"')
COMPENSATED = of("a", "sagas_total", 'state="compensated"')
WAITING = of("a", "admission_waiting", 'queue="new"')
REJECTED = of("a", "admission_rejections_total")
GAUGES = {
    "StuckWorkflows": "stuck_workflows",
    "OpenResiduals": "open_residuals",
    "SlowRollbacks": "slow_rollbacks",
    "AuditBacklog": "audit_backlog",
}
HEALTHY = {
    SWEEP: "0+60x30",
    COMMITTED: "0+10x30",
    WAITING: "0x30",
    REJECTED: "0x30",
    of("a", "undos_total", 'tool="book",outcome="done"'): "_x25 1+1x5",
    **{of("a", gauge): "0x30" for gauge in GAUGES.values()},
}

STORIES = {
    "all is well": Story({}),
    "the sweeps stop": Story({SWEEP: "0+60x24 1440x5"}, "JanitorLate"),
    "every worker is gone": Story({SWEEP: "0+60x20 stale"}, "JanitorLate"),
    "a worker is being replaced": Story({SWEEP: "0+60x28 stale"}),
    **{f"{gauge} is up": Story({of("a", gauge): "0x25 2x4"}, alert) for alert, gauge in GAUGES.items()},
    "an older sweep has found something": Story(
        {of("b", "last_sweep_seconds"): "0x30", **{of("b", gauge): "2x30" for gauge in GAUGES.values()}}
    ),
    "another namespace has a newer sweep": Story(
        {of("a", "open_residuals"): "1x30", of("b", "last_sweep_seconds", 'namespace="other"'): "1+60x30"},
        "OpenResiduals",
    ),
    "the audit log is a moment behind": Story({of("a", "audit_backlog"): "0x29 2"}),
    "the first undo of a tool fails": Story({FAILED: "_x25 1x5"}, "FailedUndos"),
    "another undo fails": Story({FAILED: "1x25 2x4"}, "FailedUndos"),
    "an undo fails after a restart": Story({FAILED: "1x21 stale _x4 1x3"}, "FailedUndos"),
    "an undo has failed long ago": Story({FAILED: "_x5 1x25"}),
    "a scrape fails, long after an undo": Story({FAILED: "1x24 stale 1x4"}),
    "a third of the sagas is rolled back": Story({COMPENSATED: "0+5x30"}, "ManyRollbacks"),
    "few sagas are rolled back": Story({COMPENSATED: "0+1x30"}),
    "no saga runs": Story({COMMITTED: "10x30", COMPENSATED: "10x30"}),
    "runs keep waiting": Story({WAITING: "0x25 3x4"}, "RunsWait"),
    "runs wait for a moment": Story({WAITING: "0x29 3"}),
    "a run is turned away": Story({REJECTED: "0x25 1x4"}, "RunsTurnedAway"),
    "a run was turned away long ago": Story({REJECTED: "0x5 1x24"}),
}


@pytest.mark.parametrize("name", STORIES)
def test_only_the_expected_alert_fires(name: str, tmp_path: Path) -> None:
    series, firing = STORIES[name]
    test = {
        "interval": "1m",
        "input_series": [{"series": each, "values": values} for each, values in (HEALTHY | series).items()],
        "promql_expr_test": [
            {
                "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                "eval_time": "30m",
                "exp_samples": [{"labels": f'{{alertname="{firing}"}}', "value": 1}] if firing else [],
            }
        ],
    }
    file = tmp_path / "test.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(RULES)], "evaluation_interval": "15s", "tests": [test]}))

    ran = subprocess.run([PROMTOOL.require(), "test", "rules", file], capture_output=True, text=True, check=False)

    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_every_alert_has_a_story_in_which_it_fires() -> None:
    (group,) = yaml.safe_load(RULES.read_text("utf-8"))["groups"]

    assert {rule["alert"] for rule in group["rules"]} == {story.firing for story in STORIES.values()} - {""}
