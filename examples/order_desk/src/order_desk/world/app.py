"""The simulated providers as an ASGI application."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from starlette.exceptions import HTTPException

from order_desk.world import control
from order_desk.world.access import Access
from order_desk.world.endpoint import Endpoint
from order_desk.world.errors import ApiError
from order_desk.world.simulation import OPERATIONS, Simulation
from order_desk.world.wires.routes import add_wires
from order_desk.world.wires.smtp import serve_smtp


def create_app(db: Path | None, token: str = "", *, embedded: bool = False) -> FastAPI:
    """Create the application over a database file, or an in-memory database for ``None``; see ``Access``."""
    simulation = Simulation(db)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
        async with serve_smtp(simulation) as port:
            app.state.smtp_port = port
            yield
        simulation.close()

    app = FastAPI(title="Countermand's world", lifespan=lifespan)
    app.state.simulation = simulation
    app.state.embedded = embedded
    app.add_middleware(Access, token=token)
    app.include_router(control.router)
    for operation in OPERATIONS.values():
        app.add_api_route(
            operation.path,
            Endpoint(simulation, operation),
            methods=[operation.method],
            name=operation.name,
            response_model=None,
            tags=[operation.provider],
        )
    add_wires(app, simulation)
    app.exception_handler(ApiError)(_answer_api_error)
    app.exception_handler(RequestValidationError)(_answer_invalid_request)
    app.exception_handler(HTTPException)(_answer_http_error)
    return app


async def _answer_api_error(_request: Request, error: ApiError) -> Response:
    return Response(error.body.model_dump_json(), error.status, media_type="application/json")


async def _answer_invalid_request(request: Request, error: RequestValidationError) -> Response:
    """One line that names each invalid field and the reason."""
    problems = [
        f"{'.'.join(str(part) for part in problem['loc'][1:]) or 'body'}: {problem['msg']}"
        for problem in error.errors()
    ]
    return await _answer_api_error(request, ApiError(422, "parameter_invalid", "; ".join(problems)))


async def _answer_http_error(request: Request, error: HTTPException) -> Response:
    """An unknown path or method."""
    unknown = ApiError(error.status_code, "unknown_operation", f"{request.url.path}: {error.detail}.")
    return await _answer_api_error(request, unknown)
