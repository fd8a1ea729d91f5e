"""An option applies, or raises before any effect."""

import inspect
from pathlib import Path

import pytest

from countermand import Countermand
from countermand.agents.langgraph.options import NESTING
from countermand.tools.options import CompensableOptions, EffectOptions, IrreversibleOptions, RestorableOptions
from tests.integration.options.cases import CASES
from tests.integration.options.matrix import Case, with_controls, wrong_cells
from tests.integration.options.tools import DECORATORS

_METHODS = {"wrap": Countermand.wrap, "transaction": Countermand.transaction}

_IN_GATE = {
    "max_attempts",
    "optional",
    "interrupts_first",
    "summary",
    "transaction.idempotency_key",
    "wrap.approvals",
    "wrap.keep_open",
    "wrap.on_fork",
    "wrap.on_interrupt",
    "wrap.on_rollback",
    "wrap.progress",
}
"""Options that are quick to try, and whose handling differs between entry points."""


def _keywords(owner: str) -> set[str]:
    parameters = inspect.signature((DECORATORS | _METHODS)[owner]).parameters.values()
    return {parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY}


def _name(case: Case) -> str:
    return case.option


@pytest.mark.smoke
def test_every_option_has_a_case() -> None:
    # ``EffectOptions`` includes ``ToolOptions``.
    shared = EffectOptions.__optional_keys__
    further = {"compensable": CompensableOptions, "restorable": RestorableOptions, "irreversible": IrreversibleOptions}
    options = shared | {f"{owner}.{name}" for owner, own in further.items() for name in own.__optional_keys__ - shared}
    options |= {f"{owner}.{name}" for owner in (*DECORATORS, *_METHODS) for name in _keywords(owner)}

    assert {case.option for case in CASES} == options


@pytest.mark.smoke
def test_every_option_of_a_run_has_a_nesting_rule() -> None:
    assert NESTING.keys() == _keywords("wrap") | _keywords("transaction")


@pytest.mark.nightly
@pytest.mark.parametrize("case", CASES, ids=_name)
async def test_every_cell(case: Case, tmp_path: Path) -> None:
    wrong = await wrong_cells(case, with_controls(case.cells()), tmp_path)
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("case", [case for case in CASES if case.option in _IN_GATE], ids=_name)
async def test_the_readmes_form_of_tool(case: Case, tmp_path: Path) -> None:
    cells = [cell for cell in case.cells() if cell.form == "langchain" and cell.expected]
    wrong = await wrong_cells(case, cells, tmp_path)
    assert not wrong, "\n".join(wrong)
