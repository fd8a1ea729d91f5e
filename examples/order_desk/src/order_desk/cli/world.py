"""``countermand world``: run the world simulator, inspect it, and inject faults."""

import asyncio
import os
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated, Literal

import httpx2
from cyclopts import App, Parameter
from pydantic import JsonValue, TypeAdapter, ValidationError
from rich.console import Console
from sqlalchemy.exc import DatabaseError

from countermand import CountermandError, Money, Settings
from countermand.testing import simulator_url
from order_desk.cli.output import Json, print_json, print_line, print_table, usage_error
from order_desk.world.access import LOOPBACK, WORLD_TOKEN
from order_desk.world.control import State, known_operation, list_operations, unknown_operation
from order_desk.world.errors import ErrorBody
from order_desk.world.faults import Fault, FaultRequest
from order_desk.world.operations import OperationInfo
from order_desk.world.server import listen, serve_world, url_of

Url = Annotated[str | None, Parameter("--url", help="The world's base URL. Default: the configured or embedded one.")]

world = App(name="world")
_Json: TypeAdapter[JsonValue] = TypeAdapter(JsonValue)

fault = App(
    name="fault",
    help="""Inject faults into the providers.

    Example: countermand world fault list
    """,
)
world.command(fault)


@world.command
async def serve(
    *,
    port: int = 8700,
    host: str = "127.0.0.1",
    db: Path | None = None,
    embedded: Annotated[bool, Parameter(show=False)] = False,
    as_json: Json = False,
) -> int:
    """Run the world simulator until it is stopped.

    Every user of this machine can change it, unless COUNTERMAND_WORLD_TOKEN is set. Clients then need the token in the
    URL, http://:TOKEN@127.0.0.1:8700.

    Example: countermand world serve --port 8700 --db world.db

    Args:
        port: Port to listen on; 0 selects a free one.
        host: Address to listen on.
        db: Database file. Default: in memory.
        embedded: It is one of the embedded servers, so a fault may kill their workers.
        as_json: Print the server's URL as JSON.
    """
    token = os.environ.get(WORLD_TOKEN, "")
    if not token and host not in LOOPBACK:
        raise usage_error(f"--host: other machines could change everything: set {WORLD_TOKEN} to a secret")
    if db is not None and not db.parent.is_dir():
        raise usage_error(f"--db: the folder {db.parent} does not exist")
    if port not in range(2**16):
        raise CountermandError(f"--port: can't listen on {host}:{port} (ports are 0 to 65535): choose another port")
    try:
        listener = listen(host, port)
    except OSError as error:
        raise CountermandError(f"--port: can't listen on {host}:{port} ({error}): choose another port") from error
    try:
        async with serve_world(db, listener, token=token, embedded=embedded):
            if as_json:
                print_json({"url": url_of(listener), "db": str(db) if db else None})
            else:
                print_line(f"world ready at {url_of(listener)}, {f'stored in {db}' if db else 'in memory'}")
            # A signal cancels the command. For a server, that is a normal end.
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
    except DatabaseError as error:
        raise CountermandError(f"--db: {db}: {error.orig}: choose another file") from error
    return 0


@world.command
async def state(*, as_json: Json = False, url: Url = None) -> int:
    """Show the effects in place, the stock, and the ledger of all effects.

    Example: countermand world state --json
    """
    return await _request(url, "GET", "/state", _show_state, as_json=as_json)


@world.command
async def reset(*, as_json: Json = False, url: Url = None) -> int:
    """Delete everything: tables, ledger, idempotency keys and faults.

    Example: countermand world reset
    """
    return await _request(url, "POST", "/reset", lambda _content: print_line("The world was reset."), as_json=as_json)


@world.command
async def operations(*, as_json: Json = False) -> int:
    """List the operations that faults can be set for.

    Example: countermand world operations
    """
    listed = list_operations()
    if as_json:
        print_json(TypeAdapter(list[OperationInfo]).dump_python(listed, mode="json"))
        return 0
    rows = [(known.name, known.method, "effect" if known.effect else "read", *known.undone_by) for known in listed]
    print_table("Operations", ("operation", "method", "class", "undone by", "or by"), rows)
    return 0


@fault.command
async def add(
    *,
    operation: str,
    kind: str,
    key: str | None = None,
    effect: Literal["before", "after"] = "before",
    nth: int | None = None,
    times: int | None = None,
    probability: float = 1.0,
    seed: int = 0,
    delay: float = 1.0,
    retry_after: int | None = None,
    as_json: Json = False,
    url: Url = None,
) -> int:
    """Add a fault. Without --nth, --times or --probability it affects every call.

    Example: countermand world fault add --operation dns.register --kind http_503 --effect after --nth 2

    Args:
        operation: The operation, as listed by 'countermand world operations'.
        kind: http_NNN, hang, slow, drop, reset, lose, kill or decline.
        key: Affect only calls with this idempotency key.
        effect: Whether the call fails before its effect, or after it, so that only the response is lost.
        nth: Start with the n-th call from now.
        times: Maximum number of affected calls.
        probability: Share of affected calls, above 0 and up to 1.
        seed: Seed for the probability, to make a run repeatable.
        delay: Delay in seconds for 'slow'.
        retry_after: Retry-After header in seconds for http_NNN.
        as_json: Print JSON.
        url: The world's base URL. Default: the configured or embedded one.
    """
    if not known_operation(operation):
        raise usage_error(f"--operation: {unknown_operation(operation)}")
    try:
        wanted = FaultRequest(
            operation=operation,
            kind=kind,
            key=key,
            effect=effect,
            nth=nth,
            times=times,
            probability=probability,
            seed=seed,
            delay_s=delay,
            retry_after_s=retry_after,
        )
    except ValidationError as error:
        problem = error.errors()[0]
        option = str(problem["loc"][0]).removesuffix("_s").replace("_", "-")
        raise usage_error(f"--{option}: {problem['msg'].removeprefix('Value error, ')}") from error
    body: JsonValue = wanted.model_dump(mode="json")
    return await _request(url, "POST", "/faults", _show_fault, as_json=as_json, body=body)


@fault.command(name="list")
async def list_(*, as_json: Json = False, url: Url = None) -> int:
    """List the active faults, and how many calls each has affected.

    Example: countermand world fault list
    """
    return await _request(url, "GET", "/faults", _show_faults, as_json=as_json)


@fault.command
async def clear(fault_id: int | None = None, *, as_json: Json = False, url: Url = None) -> int:
    """Remove one fault by its id, or all faults.

    Example: countermand world fault clear
    """
    path = "/faults" if fault_id is None else f"/faults/{fault_id}"
    return await _request(url, "DELETE", path, lambda _content: print_line("Cleared."), as_json=as_json)


@asynccontextmanager
async def _base(url: str | None) -> AsyncGenerator[str]:
    if url is None:
        async with AsyncExitStack() as stack:
            with Console(stderr=True).status("Connecting to the world …"):
                found = await stack.enter_async_context(simulator_url(start=True))
            yield found
        return
    try:
        Settings(world_url=url)
    except CountermandError:
        problem = f"--url: {_without_token(url)!r} is not a server's URL, such as http://localhost:8700"
        raise usage_error(problem) from None
    yield url


def _without_token(url: str) -> str:
    return re.sub(r"//[^/]*@", "//…@", url)


async def _request(
    url: str | None,
    method: str,
    path: str,
    show: Callable[[bytes], None],
    *,
    as_json: bool,
    body: JsonValue = None,
) -> int:
    """Send a request to the world and show the response; returns the exit code."""
    async with _base(url) as address, httpx2.AsyncClient(timeout=30) as client:
        base = _without_token(address)
        try:
            response = await client.request(method, f"{address.rstrip('/')}{path}", json=body)
            if response.is_client_error:
                raise usage_error(ErrorBody.model_validate_json(response.content).error.message)
            if response.is_error:
                raise CountermandError(f"the world at {base} failed with HTTP {response.status_code}: see its log")
            if as_json:
                print_json(_Json.validate_json(response.content))
            else:
                show(response.content)
        except (httpx2.HTTPError, httpx2.InvalidURL) as error:
            why = str(error) or type(error).__name__
            raise CountermandError(
                f"the world at {base} does not respond ({why}): start it with 'countermand world serve'"
            ) from error
        except ValidationError as error:
            raise CountermandError(
                f"the server at {base} is not a world simulator: set --url or COUNTERMAND_WORLD_URL"
            ) from error
    return 0


def _show_state(content: bytes) -> None:
    shown = State.model_validate_json(content)
    in_effect = [
        (effect.provider, effect.kind, effect.id, effect.key, _money(effect.amount, effect.currency))
        for effect in shown.standing
    ]
    print_table("Effects in place", ("provider", "kind", "id", "key", "amount"), in_effect)
    stock = [
        (plan.plan, str(plan.stock), _money(plan.price.amount, plan.price.currency)) for plan in shown.inventory.plans
    ]
    print_table("Stock", ("plan", "units", "price"), stock)
    ledger = [
        (str(row.seq), row.operation, row.direction, row.id, row.key or "", _money(row.amount, row.currency))
        for row in shown.ledger
    ]
    print_table("Ledger", ("seq", "operation", "direction", "id", "key", "amount"), ledger)


def _show_fault(content: bytes) -> None:
    added = Fault.model_validate_json(content)
    print_line(f"Added fault {added.id}: {added.kind} {added.effect} {added.operation}")


def _show_faults(content: bytes) -> None:
    rows = [
        (
            str(injected.id),
            injected.operation,
            injected.kind,
            injected.effect,
            _when(injected),
            str(injected.seen),
            str(injected.fired),
        )
        for injected in TypeAdapter(list[Fault]).validate_json(content)
    ]
    print_table("Faults", ("id", "operation", "kind", "effect", "when", "calls", "affected"), rows)


def _when(active: Fault) -> str:
    parts = [
        f"from call {active.nth}" if active.nth else "every call",
        f"{active.times} times" if active.times else ("once" if active.nth else ""),
        f"p={active.probability} seed={active.seed}" if active.probability < 1 else "",
    ]
    return ", ".join(part for part in parts if part)


def _money(amount: int | None, currency: str | None) -> str:
    return "" if amount is None or currency is None else str(Money(amount=amount, currency=currency))
