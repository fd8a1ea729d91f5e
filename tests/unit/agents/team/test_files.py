"""Custom teams from files: valid ones are loaded, others are refused with one clear line."""

from pathlib import Path

import pytest

from countermand import Team
from countermand.agents.team.agent import TeamInvalid
from tests.support.models.desks import built

GOOD = """\
agents:
  - {name: front, instructions: Talk., tools: [quote_order], handoffs: [back]}
  - {name: back, instructions: Work., tools: [authorize_payment], limits: {authorize_payment: {count: 2}}}
limits: {day: {count: 10, money: {amount: 100000, currency: usd}}}
approvals: {authorize_payment: above 50000}
"""


def test_a_custom_team_is_read_from_a_file(tmp_path: Path) -> None:
    path = tmp_path / "team.yaml"
    path.write_text(GOOD)

    team = Team.load(path)

    assert [agent.name for agent in team.agents] == ["front", "back"]
    assert team.policy.limits.day.count == 10
    assert team.policy.approvals == {"authorize_payment": "above 50000"}


@pytest.mark.parametrize(
    ("good", "bad", "problem"),
    [
        ("agents:", "agents: [", "team {path}: not valid YAML, in line"),
        ("tools: [quote_order]", "tools: [fly]", "front has the unknown tool 'fly'"),
        ("handoffs: [back]", "handoffs: [nobody]", "team {path}: the file: front hands over to nobody"),
        ("name: back", "name: front", "two agents have the name front"),
        ("name: front", "name: the front", "team {path}: agents.0.name: String should match pattern"),
        ("above 50000", "above all", "approvals.authorize_payment: String should match pattern"),
        (
            "{authorize_payment: above",
            "{send_confirmation: above",
            "the policy has a rule for send_confirmation, which no agent has",
        ),
        ("{count: 2}", "{count: -2}", "agents.1.limits.authorize_payment.count: Input should be greater than"),
        ("limits: {day", "limits: {agents: {front: {quote_order: {count: 1}}}, day", "give each agent of a team its"),
        ("approvals:", "parallel: true\napprovals:", "parallel: Extra inputs are not permitted"),
        ("approvals:", "approvals: {quote_order: always}\napprovals:", "not valid YAML, in line 6, column 1"),
        ("instructions: Talk.", "instruction: Talk.", "agents.0.instructions: Field required"),
    ],
)
def test_an_invalid_team_is_refused_in_one_line(tmp_path: Path, good: str, bad: str, problem: str) -> None:
    path = tmp_path / "team.yaml"
    path.write_text(GOOD.replace(good, bad, 1))

    with pytest.raises(TeamInvalid) as caught:
        built(Team.load(path))

    assert problem.format(path=path) in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_missing_file_is_refused() -> None:
    with pytest.raises(TeamInvalid, match="team five: there is no such file"):
        Team.load("five")
