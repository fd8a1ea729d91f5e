"""The switches for the faults of simulated providers."""

from pydantic import JsonValue, StrictBool

from countermand.agents.team.packs import Simulator
from countermand.saga.model.types import ANONYMOUS, Frozen
from countermand.servers.access.users import NotFound, Permission
from countermand.servers.web.endpoints import Name
from countermand.servers.web.live import Table
from countermand.servers.web.site import Call
from countermand.servers.web.views import as_json


class Switch(Frozen):
    """A fault to switch on or off."""

    fault: Name
    on: StrictBool


def simulator_of(call: Call) -> Simulator:
    """The simulator. All tenants share it, so it is for the operators of the default tenant. Raises ``Denied``."""
    call.user.check(Permission.OPERATE, ANONYMOUS, "simulator")
    if call.site.simulator is None:
        raise NotFound("simulator")
    return call.site.simulator


async def switch(call: Call, given: Switch) -> JsonValue:
    """Switch a fault; returns the simulator's state."""
    simulator = simulator_of(call)
    await simulator.switch(given.fault, on=given.on)
    return as_json(await simulator.read())


async def read(simulator: Simulator, table: Table) -> None:
    """The faults, and what the providers hold."""
    table.put("state", as_json(await simulator.read()))
