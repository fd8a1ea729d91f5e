"""The demo's tools, and what it adds to Countermand's commands."""

from typing import TYPE_CHECKING

from countermand import Toolset
from countermand.testing import DemoApplication
from order_desk import cloud, dns, inventory, mail, payments, support
from order_desk.client import configured_providers
from order_desk.simulator import WorldSimulator

if TYPE_CHECKING:
    from langchain_core.language_models import BaseChatModel


def make_stub(persona: str) -> BaseChatModel:
    """Create the stub model; see ``order_desk.stub.model.make_stub``."""
    # Clients load this toolset too, and the stub needs LangChain's chat models, which are slow to load.
    from order_desk.stub import model  # noqa: PLC0415

    return model.make_stub(persona)


DEMO = Toolset(
    cloud.provision_cluster,
    cloud.create_load_balancer,
    dns.look_up_addresses,
    dns.look_up_domain,
    dns.register_domain_route,
    inventory.quote_order,
    inventory.reserve_stock,
    mail.read_mail,
    mail.send_confirmation,
    payments.authorize_payment,
    payments.capture_payment,
    support.open_ticket,
    support.schedule_backups,
    lifespan=configured_providers,
)

ORDER_DESK = DemoApplication(tools=DEMO, graph="order_desk.agents:desk", simulator=WorldSimulator, stub=make_stub)
