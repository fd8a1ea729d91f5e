"""Undo the agent's last run, after a preview."""

import argparse

from agent import USER, sagas

from countermand import Selection

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--yes", action="store_true", help="undo it; without this, only show the preview")
arguments = parser.parse_args()

preview = sagas.preview_revoke(Selection(user=USER, last=True), by=USER)
print(preview)
if preview.to_undo and arguments.yes:
    print(sagas.confirm_revoke(preview.id, by=USER, reason="undo.py"))
