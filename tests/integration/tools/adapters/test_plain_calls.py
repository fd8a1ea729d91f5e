"""A declared function binds its arguments as it did before it was declared."""

from typing import Annotated, Any

import pytest
from langchain.tools import ToolRuntime
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import InjectedToolArg

from countermand import Countermand, StepContext, compensable

CONFIG = RunnableConfig(configurable={"bank": "north"})
RUNTIME = ToolRuntime[Any, Any](
    state={}, context=None, config=CONFIG, stream_writer=print, tool_call_id="call-1", store=None
)


@pytest.mark.parametrize(
    ("args", "kwargs", "expected"),
    [
        ((CONFIG, "ada", RUNTIME), {}, "north ada call-1 5 -"),
        ((CONFIG, "ada", RUNTIME, 7), {"note": "rent"}, "north ada call-1 7 rent"),
        ((), {"runtime": RUNTIME, "user": "ada", "config": CONFIG}, "north ada call-1 5 -"),
        ((), {"runtime": RUNTIME, "user": "ada"}, "None ada call-1 5 -"),
        ((CONFIG, "ada", RUNTIME, 7, "rent"), {}, None),
        ((CONFIG, "ada"), {}, None),
        ((CONFIG, "ada", RUNTIME), {"user": "bob"}, None),
        ((CONFIG, "ada", RUNTIME), {"idempotency_key": "mine"}, None),
    ],
)
def test_only_the_parameters_of_the_step_leave_the_signature(
    sagas: Countermand, args: tuple[object, ...], kwargs: dict[str, object], expected: str | None
) -> None:
    debits: list[str] = []

    @compensable(undo=lambda _: debits.clear())
    def debit(
        config: RunnableConfig,
        idempotency_key: Annotated[str, InjectedToolArg],
        user: Annotated[str, InjectedToolArg],
        runtime: ToolRuntime[Any, Any],
        amount: int = 5,
        *,
        step: StepContext,
        note: str = "-",
    ) -> None:
        assert idempotency_key == step.key
        debits.append(f"{config.get('configurable', {}).get('bank')} {user} {runtime.tool_call_id} {amount} {note}")

    with sagas.transaction():
        if expected is None:
            with pytest.raises(TypeError, match="debit"):
                debit(*args, **kwargs)
        else:
            debit(*args, **kwargs)

    assert debits == ([expected] if expected else [])


async def test_an_optional_config_reaches_the_function(sagas: Countermand) -> None:
    debits: list[object] = []

    @compensable(undo=lambda _: debits.clear())
    async def debit(amount: int, config: RunnableConfig | None = None) -> None:
        debits.append((amount, (config or {}).get("configurable", {}).get("bank")))

    async with sagas.transaction():
        await debit(1)
        await debit(2, CONFIG)

    assert debits == [(1, None), (2, "north")]
