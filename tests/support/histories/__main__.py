"""Print as JSON where the current code diverges from a history: ``python -m tests.support.histories FILE``."""

import asyncio
import json
import sys
from pathlib import Path

from tests.support.histories.divergences import find_divergences
from tests.support.histories.files import load_histories
from tests.support.toolset import SHARED

if __name__ == "__main__":
    divergences = asyncio.run(find_divergences(load_histories(Path(sys.argv[1])), SHARED))
    json.dump([divergence.model_dump(mode="json") for divergence in divergences], sys.stdout)
    sys.exit(1 if divergences else 0)
