"""``countermand doctor``: check the settings, the servers and this machine."""

from countermand.agents.team.loading import load_tools
from countermand.cli.options.graphs import choose_application
from countermand.cli.terminal.console import COMMITTED, ERROR, CommandError, Json, print_json, print_progress, stdout
from countermand.payloads.encryption import EncryptionError, load_cipher
from countermand.runtime.doctor.checks import Finding, Status, diagnose, from_message
from countermand.runtime.doctor.collect import collect
from countermand.runtime.embedded import use_servers
from countermand.saga.model.errors import ToolDeclarationError
from countermand.settings import Settings, SettingsInvalid

_STYLES = {Status.OK: "green", Status.WARNING: "yellow", Status.ERROR: "red"}


async def doctor(*, json_output: Json = False) -> int:
    """Print the findings; the exit code is 1 if there is an error."""
    findings = await _findings()
    if json_output:
        print_json([finding.model_dump(mode="json") for finding in findings])
    else:
        console = stdout()
        for finding in findings:
            console.print(f"{finding.status:<8}", style=_STYLES[finding.status], end="")
            console.print(f"{finding.check:<17} {finding.found}", soft_wrap=True)
            if finding.fix:
                console.print(f"{'':<25} {finding.fix}", style="bold", soft_wrap=True)
    return ERROR if any(finding.status is Status.ERROR for finding in findings) else COMMITTED


async def _findings() -> tuple[Finding, ...]:
    try:
        settings = Settings()
        load_cipher(settings.state_folder)
        load_tools(settings.tools)
        sagas, graph, name = choose_application(settings.graph) if settings.graph else (None, None, "")
    except (SettingsInvalid, EncryptionError, ToolDeclarationError, CommandError) as error:
        # Without them, nothing else can be checked.
        problems = error.problems if isinstance(error, SettingsInvalid) else (str(error),)
        return tuple(from_message("settings", problem) for problem in problems)
    # On embedded servers, each command serves the graph itself.
    served = sagas.describe(graph, name=name).graph if sagas and graph and not settings.embedded else None
    async with use_servers(settings, notify=print_progress) as endpoints:
        return diagnose(await collect(settings, endpoints, served))
