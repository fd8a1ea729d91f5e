"""Serves the operations over HTTP."""

from dataclasses import dataclass
from inspect import Parameter, Signature
from typing import Annotated

from fastapi import Body, Header, Query, Request, Response
from pydantic import BaseModel

from order_desk.world.fault_injection import answer
from order_desk.world.faults import Fault
from order_desk.world.idempotency import RawResponse, fingerprint
from order_desk.world.operations import Operation
from order_desk.world.simulation import Simulation


class Endpoint:
    """Serves one operation. FastAPI validates requests by its ``__signature__``."""

    def __init__(self, simulation: Simulation, operation: Operation) -> None:
        self._simulation = simulation
        self._operation = operation
        source = Body() if operation.method == "POST" else Query()
        parameters = [
            Parameter("request", Parameter.KEYWORD_ONLY, annotation=Request),
            Parameter("body", Parameter.KEYWORD_ONLY, annotation=Annotated[operation.body, source]),
        ]
        if operation.keyed:
            header = Header(alias="Idempotency-Key", min_length=1, max_length=255)
            parameters.append(Parameter("key", Parameter.KEYWORD_ONLY, annotation=Annotated[str, header]))
        self.__signature__ = Signature(parameters)
        self.__name__ = operation.name

    async def __call__(self, *, request: Request, body: BaseModel, key: str = "") -> Response:
        """Handle one request."""
        if not self._operation.keyed:
            return await self._answer(request, body, key)
        with self._simulation.claim(self._operation.provider, key, fingerprint(self._operation, body)):
            return await self._answer(request, body, key)

    async def _answer(self, request: Request, body: BaseModel, key: str) -> Response:
        handler = _Handler(self._simulation, self._operation, key, body, request.headers.get("Account", ""))
        return await answer(self._simulation, request, handler, self._simulation.next_fault(self._operation.name, key))


@dataclass(frozen=True)
class _Handler:
    """One call of an operation."""

    simulation: Simulation
    operation: Operation
    key: str
    body: BaseModel
    account: str

    def execute(self, *, stale_s: float = 0, faulty: RawResponse | None = None) -> RawResponse:
        if stale_s:
            raise ValueError(f"{self.operation.name} has no stale reads")
        return self.simulation.execute(self.operation, self.key, self.body, account=self.account, faulty=faulty)

    def fail(self, fault: Fault) -> RawResponse:
        response = fault.response()
        if fault.effect == "after":
            response = self.execute(faulty=response)
        return response
