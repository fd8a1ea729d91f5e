"""Serves Stripe's operations: authentication, parameters, idempotency keys, expansion and pages."""

import hashlib
import json
import re
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from typing import Any

from fastapi import Request, Response
from pydantic import BaseModel, JsonValue, ValidationError

from order_desk.world.access import CHALLENGE
from order_desk.world.errors import ApiError
from order_desk.world.fault_injection import answer, as_http
from order_desk.world.faults import Fault
from order_desk.world.idempotency import RawResponse
from order_desk.world.simulation import Simulation
from order_desk.world.wires.store import Store, StoredObject
from order_desk.world.wires.stripe import keys
from order_desk.world.wires.stripe import payment_intents as intents
from order_desk.world.wires.stripe.errors import StripeFailure, invalid
from order_desk.world.wires.stripe.form import parse_form
from order_desk.world.wires.stripe.objects import Charge
from order_desk.world.wires.stripe.payment_intents import Params
from order_desk.world.wires.stripe.refunds import (
    CreateRefund,
    ListRefunds,
    create_refund,
    list_refunds,
    read_refund,
)

Found = StoredObject | Sequence[StoredObject]

_GATEWAY = {429, 502, 503, 504}
"""Errors from before the execution: they are not stored under the key."""


@dataclass(frozen=True)
class Operation:
    """One operation: method, path with an id as its group, parameters, and what it does."""

    name: str
    method: str
    path: re.Pattern[str]
    params: type[Params]
    # One table holds operations of several parameter types; each is called only with its own.
    run: Callable[[Store, str, Any], Found]


def _operation[ParamsT: Params](
    name: str, route: str, params: type[ParamsT], run: Callable[[Store, str, ParamsT], Found]
) -> Operation:
    method, path = route.split()
    return Operation(f"stripe.{name}", method, re.compile(path.replace(":id", r"(\w+)")), params, run)


OPERATIONS = (
    _operation("create_payment_intent", "POST /v1/payment_intents", intents.Create, intents.create),
    _operation("capture_payment_intent", "POST /v1/payment_intents/:id/capture", intents.Capture, intents.capture),
    _operation("cancel_payment_intent", "POST /v1/payment_intents/:id/cancel", intents.Cancel, intents.cancel),
    _operation("search_payment_intents", "GET /v1/payment_intents/search", intents.Search, intents.search),
    _operation("list_payment_intents", "GET /v1/payment_intents", intents.Listing, intents.listing),
    _operation("read_payment_intent", "GET /v1/payment_intents/:id", Params, intents.read),
    _operation("create_refund", "POST /v1/refunds", CreateRefund, create_refund),
    _operation("list_refunds", "GET /v1/refunds", ListRefunds, list_refunds),
    _operation("read_refund", "GET /v1/refunds/:id", Params, read_refund),
)


async def handle(simulation: Simulation, request: Request, path: str) -> Response:
    """Handle one request."""
    sent = (await request.body()).decode() if request.method == "POST" else request.url.query
    try:
        _authenticate(request)
        operation, identity = _find(request.method, path)
        params = _parsed(operation.params, sent)
        key = request.headers.get("Idempotency-Key", "") if request.method == "POST" else ""
        if len(key) > keys.MAX_LENGTH:
            raise invalid("Idempotency-Key", f"Idempotency keys are at most {keys.MAX_LENGTH} characters.")
        fingerprint = hashlib.sha256(f"{path} {params.model_dump_json()}".encode()).hexdigest()
        handler = _Handler(simulation, operation, identity, params, key, fingerprint, str(request.base_url).rstrip("/"))
        with simulation.claim("stripe", key, "") if key else nullcontext():
            fault = simulation.next_fault(operation.name, key)
            return await answer(simulation, request, handler, fault)
    except ApiError:
        return as_http(_error(keys.in_use(request.headers["Idempotency-Key"])))
    except StripeFailure as failure:
        return as_http(_error(failure))


@dataclass(frozen=True)
class _Handler:
    """One request."""

    simulation: Simulation
    operation: Operation
    id: str
    params: Params
    key: str
    fingerprint: str
    base_url: str

    def fail(self, fault: Fault) -> RawResponse:
        response = fault.response()
        if response.status in _GATEWAY:
            if fault.effect == "after":
                self.execute()
            return response
        return self.execute(faulty=response, lands=fault.effect == "after")

    def execute(self, *, stale_s: float = 0, faulty: RawResponse | None = None, lands: bool = True) -> RawResponse:
        """Execute the request, or replay the key's response. A faulty response replaces the true one, and is stored."""
        with self.simulation.transaction(self.operation.name, self.key) as call:
            try:
                if self.key and (stored := keys.stored_response(call, self.fingerprint)):
                    return stored
                response = self._run(Store(call, stale_s)) if lands else None
            except StripeFailure as failure:
                response = _error(failure)
                if not failure.stored:
                    return response
            response = faulty or response or RawResponse(status=500, content="{}")
            if self.key:
                keys.store_response(call, self.fingerprint, response)
            return response

    def _run(self, store: Store) -> RawResponse:
        output = self.operation.run(store, self.id, self.params)
        expand = {name.removeprefix("data.") for name in self.params.expand}
        if isinstance(output, StoredObject):
            return _success(_expanded(store, output, expand, self.base_url))
        limit = getattr(self.params, "limit", len(output))
        page: dict[str, JsonValue] = {
            "object": "search_result" if isinstance(self.params, intents.Search) else "list",
            "url": self.operation.path.pattern,
            "has_more": len(output) > limit,
            "data": [_expanded(store, item, expand, self.base_url) for item in output[:limit]],
        }
        return _success(page)


def _authenticate(request: Request) -> None:
    if not request.headers.get("Authorization", "").startswith("Bearer sk_test_"):
        raise StripeFailure(401, None, "Invalid API Key provided.", stored=False)


def _find(method: str, path: str) -> tuple[Operation, str]:
    for operation in OPERATIONS:
        match = operation.path.fullmatch(path)
        if match and method == operation.method:
            return operation, "".join(match.groups())
    raise StripeFailure(404, None, f"Unrecognized request URL ({method}: {path}).", stored=False)


def _parsed(model: type[Params], sent: str) -> Params:
    try:
        return model.model_validate(parse_form(sent))
    except ValidationError as error:
        first = error.errors()[0]
        name = "".join(f"[{part}]" if place else str(part) for place, part in enumerate(first["loc"]))
        if first["type"] == "extra_forbidden":
            raise invalid(name, f"Received unknown parameter: {name}", "parameter_unknown") from error
        raise invalid(name, f"{name}: {first['msg']}") from error


def _expanded(store: Store, resource: BaseModel, expand: set[str], base_url: str) -> JsonValue:
    fields = resource.model_dump(mode="json")
    if fields.get("status") == "requires_action":
        page = {"url": f"{base_url}{CHALLENGE}{fields['id']}"}
        fields["next_action"] = {"type": "redirect_to_url", "redirect_to_url": page}
    for name in expand:
        if name != "latest_charge" or name not in fields:
            raise invalid("expand", f"This property cannot be expanded ({name}).")
        charge = store.find(Charge, str(fields[name]))
        fields[name] = charge.model_dump(mode="json") if charge else None
    return fields


def _success(body: JsonValue) -> RawResponse:
    return RawResponse(status=200, content=json.dumps(body))


def _error(failure: StripeFailure) -> RawResponse:
    return RawResponse(status=failure.status, content=json.dumps(failure.body))
