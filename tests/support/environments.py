"""Fresh virtual environments, as other people would make them."""

import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]


def uv(*arguments: str | Path, given: str = "") -> str:
    """Run uv; returns what it prints."""
    command = [sys.executable, "-m", "uv", "--quiet", *arguments]
    ran = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


@dataclass(frozen=True)
class Environment:
    """A virtual environment, with a state folder of its own."""

    folder: Path

    def install(self, *arguments: str | Path, given: str = "") -> None:
        uv("pip", "install", "--python", self.folder, *arguments, given=given)

    @property
    def variables(self) -> dict[str, str]:
        # Every process of the embedded servers would compile all modules again.
        variables = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        return variables | {"COUNTERMAND_STATE_FOLDER": str(self.folder / "state")}

    def python(self, *arguments: str | Path, **given: str) -> subprocess.CompletedProcess[str]:
        variables = self.variables | given
        command = [self.folder / "bin" / "python", *arguments]
        return subprocess.run(command, cwd=self.folder, env=variables, capture_output=True, text=True, check=False)

    def run_quickstart(self) -> None:
        ran = self.python(ROOT / "examples" / "quickstart.py")
        assert (ran.stdout, ran.stderr) == ("cancelled hotel booking\ncancelled flight booking\ncompensated\n", "")
