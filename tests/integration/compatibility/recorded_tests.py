"""Runs the tests that ``countermand replay record`` has written, as their user would."""

import os
import subprocess
import sys
from pathlib import Path

from tests.unit.docs.blocks import ROOT

IMPORTS_TESTS = {"PYTHONPATH": str(ROOT)}
"""The environment in which a program in any folder can import ``travel_app``."""


def run_recorded_tests(folder: Path) -> None:
    """Run them in a folder outside the repository. Their files are not named ``test_*``, or we would collect them."""
    command = [sys.executable, "-m", "pytest", "-q", *sorted(folder.glob("*.py"))]
    subprocess.run(command, cwd=folder, env=os.environ | IMPORTS_TESTS, check=True)
