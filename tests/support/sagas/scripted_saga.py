"""A workflow that runs a script of steps in one ``workflow_saga()``."""

import asyncio
from datetime import timedelta

from temporalio import workflow

from countermand import SagaReport, SagaRolledBack
from countermand.saga import SagaOptions, workflow_saga
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import FrozenModel, JsonObject


class Do(FrozenModel):
    """Steps that run concurrently."""

    steps: tuple[tuple[str, JsonObject], ...]


class Script(FrozenModel):
    """What the workflow does. ``careless`` code swallows every exception, including cancellation."""

    actions: tuple[Do, ...]
    careless: bool = False


@workflow.defn
class ScriptedSaga:
    """Runs a script as one saga."""

    @workflow.run
    async def run(self, script: Script) -> SagaReport:
        try:
            async with workflow_saga(SagaOptions(retransmission_time=timedelta())) as saga:
                for action in script.actions:
                    try:
                        tools = served_tools()
                        calls = [saga.run(tools[name], tools[name].args(**args)) for name, args in action.steps]
                        await (asyncio.gather(*calls) if len(calls) > 1 else calls[0])
                    except Exception, asyncio.CancelledError:
                        if not script.careless:
                            raise
        except SagaRolledBack as error:
            return error.report
        return saga.report()
