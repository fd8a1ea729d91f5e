"""``countermand tool check``: check a tool against the account it acts on."""

from collections.abc import Awaitable, Callable
from typing import Annotated, cast

from cyclopts import App, Parameter
from pydantic import BaseModel, ValidationError

from countermand.agents.team.loading import load_tools
from countermand.cli.options.sagas import imported
from countermand.cli.terminal.console import ERROR, USAGE, CommandError, Json, print_json, print_progress, stdout
from countermand.runtime.embedded import use_servers
from countermand.saga.model.errors import ToolError
from countermand.saga.model.guarantee import guarantee_of
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.wording import as_one_line, counted
from countermand.settings import Settings
from countermand.testing.contract import check_tool
from countermand.testing.listed import ListedEffects

tool = App(name="tool")


@tool.command
async def check(
    name: Annotated[str, Parameter(help="The tool's name.")],
    args: Annotated[str, Parameter(help="Its arguments, as JSON.")] = "",
    *,
    sample: Annotated[
        str, Parameter(help="MODULE:FUNCTION that prepares each call and returns its arguments, instead of ARGS.")
    ] = "",
    settle: Annotated[float, Parameter(help="Seconds to wait before each look at the account.")] = 0,
    json_output: Json = False,
) -> int:
    """Call a tool as sagas do: twice, after its undo, without its result. Then undo what is left.

    This has real effects. Use a test account.

    Example: countermand tool check book_seat '{"seat": "7A"}'
    """
    settings = Settings()
    tools = load_tools(settings.tools)
    if name not in tools:
        raise CommandError(f"unknown tool {name!r}: choose one of {', '.join(sorted(tools))}", USAGE)
    prepare = (
        cast("Callable[[], Awaitable[BaseModel]]", imported("--sample", sample))
        if sample
        else _constant(tools[name], args)
    )
    account = ListedEffects(tools[name], settle)
    async with use_servers(settings, notify=print_progress), tools.connected():
        try:
            await account.effects()
            findings = await check_tool(tools[name], account.remembering(prepare), account)
            undone = await account.undo_all()
        except ToolError as error:
            raise CommandError(f"{name}: {as_one_line(error)}") from error
    if json_output:
        print_json(
            {
                "tool": name,
                "guarantee": guarantee_of(tools[name]).model_dump(mode="json"),
                "findings": [finding.model_dump(mode="json") for finding in findings],
                "undone": undone,
            }
        )
    else:
        console = stdout()
        for finding in findings:
            console.print(str(finding), soft_wrap=True)
        console.print(f"Declared guarantee: {guarantee_of(tools[name])}.", soft_wrap=True)
        verdict = f"breaks {counted(len(findings), 'rule')}" if findings else "keeps the contract"
        console.print(f"{name} {verdict}. Undone afterwards: {counted(undone, 'effect')}.")
    return ERROR if findings else 0


def _constant(tool: AnyTool, args: str) -> Callable[[], Awaitable[BaseModel]]:
    try:
        given: BaseModel = tool.args.model_validate_json(args or "{}")
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"])) or "ARGS"
        raise CommandError(f"{where}: {first['msg']}", USAGE) from error

    async def sample() -> BaseModel:
        return given

    return sample
