"""``countermand batch report``."""

import sys
from pathlib import Path
from typing import Annotated, Literal, get_args

from cyclopts import Parameter

from countermand.agents.batch import client as batches
from countermand.agents.batch.report import read_report
from countermand.agents.batch.result_sheet import as_csv, as_xlsx, read_result_sheet
from countermand.cli.commands.batch.options import BatchId
from countermand.cli.commands.batch.progress import exit_code_of_batch
from countermand.cli.options.sagas import reading_client
from countermand.cli.terminal.console import USAGE, CommandError, in_json, visible

ReportFormat = Literal["json", "csv", "xlsx"]


async def report(
    batch: BatchId,
    /,
    *,
    form: Annotated[
        ReportFormat | None, Parameter(name="--format", help="Default: by the extension of --output, or else json.")
    ] = None,
    output: Annotated[Path | None, Parameter(help="The file to write. Default: standard output.")] = None,
) -> int:
    """Write a batch's report, and return the exit code of its worst line."""
    by_suffix = output.suffix.lower().removeprefix(".") if output else ""
    chosen = form or (by_suffix if by_suffix in get_args(ReportFormat) else "json")
    if chosen == "xlsx" and output is None:
        raise CommandError("a workbook needs a file: add --output result.xlsx", USAGE)

    async with reading_client() as (client, _):
        # This comes first, so that the exit code is never better than the report.
        now = await batches.status(client, batch)
        match chosen:
            case "csv":
                written = as_csv(await read_result_sheet(client, batch))
            case "xlsx":
                written = as_xlsx(await read_result_sheet(client, batch))
            case _:
                written = (in_json((await read_report(client, batch)).model_dump_json(indent=2)) + "\n").encode()

    if output is None:
        sys.stdout.write(visible(written.decode("utf-8-sig")))
    else:
        output.write_bytes(written)
    return exit_code_of_batch(now)
