"""``countermand upgrade``: move to a new build of the workers without stranding a saga."""

from typing import Annotated

from cyclopts import App, Parameter

from countermand.agents.swarm.client import queue_of_swarms
from countermand.cli.options.graphs import ApplicationChoice, choose_application, default_graph
from countermand.cli.options.sagas import own_queues, temporal_client
from countermand.cli.terminal.console import COMMITTED, NEEDS_ATTENTION, CommandError, Json, print_json, stdout
from countermand.runtime.deployment import activate as activate_build
from countermand.saga.recovery.stranded import StrandedStep, stranded_steps
from countermand.settings import Settings

upgrade = App(name="upgrade")


@upgrade.command
async def check(*, json_output: Json = False) -> int:
    """List what this build could not undo: tools that it lacks, and recorded values that it would read differently.

    Run it where the new build and its packs are installed. If COUNTERMAND_TOOLS names only applications, as in
    shop:sagas, it checks only their sagas. The exit code is 4 if it finds a step.

    Example: countermand upgrade check
    """
    async with temporal_client() as client:
        stranded = await stranded_steps(client, _applications(Settings()))
    if json_output:
        print_json([step.model_dump(mode="json") for step in stranded])
    else:
        for step in stranded:
            stdout().print(_line(step), soft_wrap=True)
        stdout().print(
            f"{len(stranded)} steps could not be undone by this build." if stranded else "Nothing is stranded."
        )
    return NEEDS_ATTENTION if stranded else COMMITTED


@upgrade.command
async def activate(
    build_id: Annotated[str, Parameter(help="The build of running workers (worker --build-id).")],
    application: ApplicationChoice = None,
    /,
    *,
    force: Annotated[bool, Parameter(help="Activate it even if it strands sagas.")] = False,
    json_output: Json = False,
) -> int:
    """Start new sagas on a build. Running ones finish on theirs, so keep its workers until they have.

    Refuses a build that could not undo earlier sagas; see 'upgrade check'. Name the application as for its workers.

    Example: countermand upgrade activate 2026-03-01
    """
    sagas = choose_application(name)[0] if (name := application or default_graph(None, None)) else None
    settings = sagas.settings if sagas else Settings()
    queue = (sagas or settings).task_queue
    queues = [queue, queue_of_swarms(queue)] if sagas else _applications(settings)
    async with temporal_client(settings, sagas.tools if sagas else None) as client:
        stranded = [] if force else await stranded_steps(client, queues)
        if stranded:
            raise CommandError(
                f"this build strands {len(stranded)} steps, such as {_line(stranded[0])}: "
                "see 'countermand upgrade check'",
                NEEDS_ATTENTION,
            )
        await activate_build(client, queue, build_id)
    if json_output:
        print_json({"current": build_id, "task_queue": queue})
    else:
        stdout().print(f"New sagas on {queue} run on build {build_id}.")
    return COMMITTED


def _applications(settings: Settings) -> list[str]:
    """The task queues of the tools' applications; none if there is also a toolset, which any worker may serve."""
    queues = own_queues(settings)
    return [] if settings.task_queue in queues else queues


def _line(step: StrandedStep) -> str:
    return f"{step.saga_id} step {step.step_no}, {step.tool}: {step.problem}"
