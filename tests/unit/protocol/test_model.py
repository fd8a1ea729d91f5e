"""The model of the saga protocol, within its smallest bounds. The system tests search larger ones."""

from importlib import import_module
from operator import attrgetter

import pytest

from tests.protocol import recovery, updates, waits
from tests.protocol.attempts import PROVIDERS, Mistake, Provider, violations
from tests.protocol.rules import Rule
from tests.protocol.search import Bounds
from tests.protocol.tables import check


@pytest.mark.parametrize("rule", Rule, ids=attrgetter("name"))
def test_a_rule_names_the_function_that_enforces_it(rule: Rule) -> None:
    module, _, name = rule.function.partition(":")

    assert attrgetter(name)(import_module(f"countermand.{module}"))


def test_no_state_of_one_step_with_one_fault_violates_an_invariant() -> None:
    result = check(Bounds(steps=1, faults=1))

    assert result.states > 100
    assert not result.violated


@pytest.mark.parametrize("provider", PROVIDERS, ids=str)
def test_with_any_provider_the_report_is_true_and_nobody_is_harmed(provider: Provider) -> None:
    assert not violations(provider)


@pytest.mark.parametrize("mistake", Mistake, ids=attrgetter("name"))
def test_each_mistake_with_weak_providers_is_found(mistake: Mistake) -> None:
    assert any(violations(provider, mistake) for provider in PROVIDERS)


@pytest.mark.parametrize("tool", recovery.TOOLS, ids=str)
def test_transient_faults_end_in_one_effect_and_a_commit(tool: recovery.Tool) -> None:
    assert not recovery.violations(tool)


@pytest.mark.parametrize("mistake", recovery.Mistake, ids=attrgetter("name"))
def test_each_mistake_of_forward_recovery_is_found(mistake: recovery.Mistake) -> None:
    assert any(recovery.violations(tool, mistake) for tool in recovery.TOOLS)


@pytest.mark.parametrize("mistake", [None, *waits.Mistake], ids=str)
def test_waits_and_the_outbox_are_safe_without_a_mistake(mistake: waits.Mistake | None) -> None:
    assert any(waits.violations(provider, mistake) for provider in waits.PROVIDERS) == (mistake is not None)


@pytest.mark.parametrize("mistake", [None, *updates.Mistake], ids=str)
def test_a_new_object_outlasts_the_watch_of_its_update(mistake: updates.Mistake | None) -> None:
    assert bool(updates.violations(mistake)) == (mistake is not None)
