"""The table of docs/reference/settings.md. To update it: ``python -m tests.unit.docs.settings_table``."""

from pathlib import Path

from countermand.runtime.doctor.facts import VARIABLES

PAGE = Path(__file__).parents[3] / "docs/reference/settings.md"
HEADING = "| variable | default | purpose |\n| --- | --- | --- |\n"


def settings_table() -> str:
    rows = [f"| `{name}` | {variable.default} | {variable.purpose} |\n" for name, variable in VARIABLES.items()]
    return HEADING + "".join(rows)


if __name__ == "__main__":
    before, _, after = PAGE.read_text("utf-8").partition(HEADING)
    _, _, rest = after.partition("\n\n")
    PAGE.write_text(f"{before}{settings_table()}\n{rest}", "utf-8")
