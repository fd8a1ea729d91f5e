"""The verdicts so far. A full run keeps them on disk, so that it can continue after an interruption."""

from pathlib import Path

from tests.system.crash.cases import Case
from tests.system.crash.matrix import Verdict


class Journal:
    """Verdicts in the order they were reached.

    Args:
        path: The file to keep them in; None keeps them in memory.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        lines = path.read_text().splitlines() if path is not None and path.exists() else []
        self.verdicts = [Verdict.model_validate_json(line) for line in lines]

    def __contains__(self, case: Case) -> bool:
        named = (case.plan, case.step, case.point, case.disruption)
        return any((one.plan, one.step, one.point, one.fault) == named for one in self.verdicts)

    def write(self, verdict: Verdict) -> None:
        """Add a verdict."""
        self.verdicts.append(verdict)
        if self._path is not None:
            with self._path.open("a") as lines:
                lines.write(verdict.model_dump_json() + "\n")

    def clear(self) -> None:
        """Start from the beginning next time."""
        if self._path is not None:
            self._path.unlink(missing_ok=True)
