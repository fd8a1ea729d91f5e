"""Control API of the simulator: its state, faults, seed data and clock."""

from typing import get_args, override
from uuid import uuid4

from fastapi import APIRouter, Request, Response
from starlette.types import Receive, Scope, Send

from order_desk.world import cloud, dns, faults, inventory, ledger, mail, payments, support
from order_desk.world.errors import ApiError
from order_desk.world.fault_injection import until_closed
from order_desk.world.faults import Fault, FaultRequest
from order_desk.world.ledger import ActiveEffect, LedgerEntry
from order_desk.world.models.cloud import CloudState
from order_desk.world.models.common import PlanName, WireModel
from order_desk.world.models.dns import DnsState
from order_desk.world.models.inventory import InventoryState
from order_desk.world.models.mail import MailState
from order_desk.world.models.payments import PaymentsState
from order_desk.world.models.support import SupportState
from order_desk.world.operations import OperationInfo
from order_desk.world.settings import AdvanceClock, Seed, Settings
from order_desk.world.simulation import OPERATIONS, PROVIDERS, Simulation
from order_desk.world.wires import routes as wires
from order_desk.world.wires.store import active_effects

router = APIRouter()


class State(WireModel):
    """The full state of the simulator. ``standing`` lists the effects still in effect; empty means net zero."""

    payments: PaymentsState
    inventory: InventoryState
    cloud: CloudState
    dns: DnsState
    mail: MailState
    support: SupportState
    standing: list[ActiveEffect]
    ledger: list[LedgerEntry]


class Health(WireModel):
    """The server is up."""

    status: str = "ok"


def _simulation(request: Request) -> Simulation:
    simulation: Simulation = request.app.state.simulation
    return simulation


@router.get("/healthz")
async def healthz() -> Health:
    """Report that the server is up."""
    return Health()


@router.get("/operations")
async def operations() -> list[OperationInfo]:
    """All operations of all providers."""
    return list_operations()


@router.get("/state")
async def state(request: Request) -> State:
    """All tables, the active effects, and the ledger."""
    simulation = _simulation(request)
    with simulation.transaction("world.state") as call:
        simulation.settle(call)
        return State(
            payments=payments.tables(call.session),
            inventory=inventory.tables(call.session),
            cloud=cloud.tables(call.session),
            dns=dns.tables(call.session),
            mail=mail.tables(call.session),
            support=support.tables(call.session),
            standing=[
                *(effect for provider in PROVIDERS for effect in provider.active_effects(call.session)),
                *active_effects(call.session, wires.PROVIDERS),
            ],
            ledger=ledger.entries(call.session),
        )


@router.post("/reset")
async def reset(request: Request) -> Health:
    """Reset all data and settings."""
    _simulation(request).reset()
    return Health()


@router.post("/seed")
async def seed(request: Request, body: Seed) -> Settings:
    """Set delays, quotas and stock, and add existing DNS records and received mail."""
    simulation = _simulation(request)
    stock = {plan: body.stock[plan] for plan in get_args(PlanName) if plan in body.stock}
    if unknown := body.stock.keys() - stock.keys():
        raise ApiError(422, "parameter_invalid", f"stock: unknown plan {', '.join(sorted(unknown))}.")
    with simulation.transaction("world.seed") as call:
        inventory.set_stock(call.session, stock)
        for record in body.records:
            dns.write(call.session, record, key=None, live_at=call.now)
        for letter in body.letters:
            mail.receive(call.session, letter, received_at=call.now)
    set_now = body.model_dump(exclude={"stock", "records", "letters"}, exclude_none=True)
    simulation.change_settings(simulation.settings.model_copy(update=set_now))
    return simulation.settings


@router.post("/clock")
async def clock(request: Request, body: AdvanceClock) -> Settings:
    """Advance the clock."""
    simulation = _simulation(request)
    offset = simulation.settings.clock_offset_s + body.seconds
    simulation.change_settings(simulation.settings.model_copy(update={"clock_offset_s": offset}))
    return simulation.settings


@router.get("/faults/unavailable")
async def unavailable_kinds(request: Request) -> list[str]:
    """The kinds of faults that this world rejects."""
    return [] if request.app.state.embedded else ["kill"]


async def _check(request: Request, body: FaultRequest) -> None:
    if body.kind in await unavailable_kinds(request):
        raise ApiError(422, "parameter_invalid", f"kind: {body.kind} needs the embedded servers.")
    if not known_operation(body.operation):
        raise ApiError(422, "parameter_invalid", f"operation: {unknown_operation(body.operation)}")
    if body.kind == "stale" and not wires.operations().get(body.operation):
        raise ApiError(422, "parameter_invalid", f"kind: {body.operation} has no stale reads.")


@router.post("/faults")
async def add_fault(request: Request, body: FaultRequest) -> Fault:
    """Add a fault."""
    await _check(request, body)
    with _simulation(request).changing_faults() as call:
        return faults.add(call.session, body)


class _Holding(Response):
    """A response that starts once its fault is on, and removes the fault when its connection closes."""

    def __init__(self, simulation: Simulation, fault: FaultRequest) -> None:
        super().__init__()
        self._simulation = simulation
        self._fault = fault

    @override
    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        holder = uuid4().hex
        with self._simulation.changing_faults() as call:
            faults.hold(call.session, self._fault, holder)
        try:
            await send({"type": "http.response.start", "status": self.status_code})
            await until_closed(self._simulation, Request(scope, receive))
            await send({"type": "http.response.body"})
        finally:
            with self._simulation.changing_faults() as call:
                faults.release(call.session, holder)


@router.post("/faults/held")
async def hold_fault(request: Request, body: FaultRequest) -> Response:
    """Add a fault that ends when the client disconnects, which a killed client does too."""
    await _check(request, body)
    return _Holding(_simulation(request), body)


@router.get("/faults")
async def list_faults(request: Request) -> list[Fault]:
    """All faults, with how often each fired."""
    with _simulation(request).transaction("world.faults") as call:
        return faults.listed(call.session)


@router.delete("/faults")
async def clear_faults(request: Request) -> Health:
    """Remove all faults."""
    with _simulation(request).changing_faults() as call:
        for fault in faults.listed(call.session):
            faults.remove(call.session, fault.id)
    return Health()


@router.delete("/faults/{fault_id}")
async def remove_fault(request: Request, fault_id: int) -> Health:
    """Remove one fault."""
    with _simulation(request).changing_faults() as call:
        faults.remove(call.session, fault_id)
    return Health()


def list_operations() -> list[OperationInfo]:
    """All operations of all providers, and what undoes each."""
    return [
        OperationInfo(
            name=operation.name,
            method=operation.method,
            path=operation.path,
            effect=operation.effect,
            undone_by=[other.name for other in OPERATIONS.values() if operation.name in other.undoes],
            fenced=operation.keyed or not operation.effect,
        )
        for operation in OPERATIONS.values()
    ]


def known_operation(name: str) -> bool:
    """Whether a provider has this operation, in the demo's own interface or on its wire."""
    return name in OPERATIONS or name in wires.operations()


def unknown_operation(name: str) -> str:
    """The error text for an unknown operation; suggests known ones."""
    provider = name.partition(".")[0]
    suggestions = [known for known in (*OPERATIONS, *wires.operations()) if known.startswith(f"{provider}.")] or list(
        OPERATIONS
    )
    return f"{name[:60]!r} is not a known operation; choose one of {', '.join(suggestions)}"
