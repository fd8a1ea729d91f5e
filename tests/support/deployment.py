"""The files with which Countermand is deployed, and what they must agree on."""

import re
from pathlib import Path

import yaml

from countermand.saga.model.default_timeouts import EFFECT_TIMEOUT
from countermand.settings import Settings

ROOT = Path(__file__).parents[2]
KUBERNETES = ROOT / "deploy" / "kubernetes"
COMPOSITION = yaml.safe_load((ROOT / "compose.yaml").read_text("utf-8"))
LONGEST_EXIT = 2 * (Settings.model_fields["drain_seconds"].default + EFFECT_TIMEOUT.total_seconds()) + 20


def metrics_of_the_dashboard(prefix: str) -> set[str]:
    dashboard = (ROOT / "deploy" / "observe" / "dashboard.json").read_text("utf-8")
    return {name.removesuffix("_bucket") for name in re.findall(rf"\b{prefix}_\w+", dashboard)}
