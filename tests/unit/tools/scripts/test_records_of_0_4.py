"""Release 0.4 recorded a plan script as a step of its own. Its frozen databases have no such saga."""

from countermand.saga.model.types import EffectKind
from countermand.tools.builtin.toolset import BUILTIN


def test_the_step_of_a_script_is_a_read_that_nothing_can_call() -> None:
    assert BUILTIN.named("run_plan_script").effect is EffectKind.READ
    assert "run_plan_script" not in BUILTIN
