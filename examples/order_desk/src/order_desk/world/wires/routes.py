"""All wires: their routes, the names of their operations, and their providers in the ledger.

They are imported with the first request: most worlds serve only the demo's own interface, and start faster without.
"""

from functools import cache
from importlib.util import find_spec

from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse

from order_desk.world.access import CHALLENGE
from order_desk.world.simulation import Simulation
from order_desk.world.wires import smtp

STRIPE, AWS = "/wires/stripe", "/wires/aws"
"""The paths under which the world serves these APIs."""

SMTP_PORT = "/wires/smtp"
"""The path that returns the port of the mail server."""

PROVIDERS = ("stripe", "ec2", "elbv2", "route53", "smtp")


@cache
def operations() -> dict[str, bool]:
    """The operations of all wires: by name, whether each only reads. AWS's need botocore."""
    from order_desk.world.wires.stripe.endpoint import OPERATIONS  # noqa: PLC0415

    read_only = {operation.name: operation.method == "GET" for operation in OPERATIONS} | {smtp.OPERATION: False}
    if find_spec("botocore"):
        from order_desk.world.wires.aws import endpoint as aws  # noqa: PLC0415

        read_only |= {operation.name: operation.reads for operation in aws.OPERATIONS.values()}
    return read_only


def add_wires(app: FastAPI, simulation: Simulation) -> None:
    """Serve the wires of all providers."""

    async def stripe(request: Request) -> Response:
        from order_desk.world.wires.stripe.endpoint import handle  # noqa: PLC0415

        return await handle(simulation, request, request.url.path.removeprefix(STRIPE))

    async def aws(request: Request) -> Response:
        from order_desk.world.wires.aws.endpoint import handle  # noqa: PLC0415

        return await handle(simulation, request, request.url.path.removeprefix(AWS))

    async def challenge(request: Request) -> Response:
        from order_desk.world.wires.stripe.challenge import handle  # noqa: PLC0415

        return await handle(simulation, request)

    async def smtp_port(request: Request) -> Response:
        return JSONResponse(request.app.state.smtp_port)

    app.add_route(f"{CHALLENGE}{{payment}}", challenge, methods=["GET", "POST"])
    app.add_route(SMTP_PORT, smtp_port)
    for path, serve in ((f"{STRIPE}/{{rest:path}}", stripe), (AWS, aws), (f"{AWS}/{{rest:path}}", aws)):
        app.add_route(path, serve, methods=["GET", "POST"])
