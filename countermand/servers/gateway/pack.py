"""The tools of all gateways of this state folder, for commands that read their sagas.

Load it with ``COUNTERMAND_TOOLS=countermand.servers.gateway.pack``.
"""

from countermand.saga.model.tool import declare
from countermand.servers.gateway.link import CATALOGUE, Catalogue
from countermand.servers.gateway.steps import as_step
from countermand.settings import Settings

for _path in (Settings().state_folder / "gateways").glob(f"*/{CATALOGUE}"):
    for _served in Catalogue.model_validate_json(_path.read_bytes()).tools:
        declare(as_step(_served.rule))
