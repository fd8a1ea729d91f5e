"""The tools of all gateways of this state folder, for commands that read their sagas.

Load it with ``COUNTERMAND_TOOLS=countermand.servers.gateway.pack:TOOLS``.
"""

from countermand.saga.model.toolset import Toolset
from countermand.servers.gateway.link import CATALOGUE, Catalogue
from countermand.servers.gateway.steps import as_step
from countermand.settings import Settings

_CATALOGUES = (Settings().state_folder / "gateways").glob(f"*/{CATALOGUE}")
_RULES = {
    served.rule.name: served.rule
    for path in _CATALOGUES
    for served in Catalogue.model_validate_json(path.read_bytes()).tools
}

TOOLS = Toolset(*map(as_step, _RULES.values()))
