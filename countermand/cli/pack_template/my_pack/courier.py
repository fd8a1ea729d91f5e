"""A tool over an HTTP service that remembers its calls by idempotency key."""

import os

import httpx2

from countermand import (
    Frozen,
    Guarantees,
    ProbeAnswer,
    Probed,
    StepContext,
    ToolRefused,
    ToolUnavailable,
    Undone,
    compensable,
)


class SendCourier(Frozen):
    """Send a book by courier."""

    address: str


class Delivery(Frozen):
    """An ordered delivery."""

    address: str


async def cancel_delivery(call: StepContext, _args: SendCourier, _result: Delivery | None) -> Undone:
    """Cancel the delivery. The service then refuses a late order with the same key."""
    response = await _request("DELETE", call.step_key)
    return Undone(effective=response.json()["cancelled"])


async def find_delivery(call: StepContext, _args: SendCourier) -> Probed[Delivery]:
    """Report whether the service has a delivery with this key."""
    response = await _request("GET", call.step_key)
    if response.status_code == 404:
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, Delivery.model_validate(response.json()))


@compensable(
    undo=cancel_delivery,
    probe=find_delivery,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def send_courier(call: StepContext, args: SendCourier) -> Delivery:
    """Order a courier to an address."""
    response = await _request("PUT", call.key, args.model_dump())
    if response.is_client_error:
        raise ToolRefused(response.text)
    return Delivery.model_validate(response.json())


async def _request(method: str, key: str, body: dict[str, str] | None = None) -> httpx2.Response:
    url = os.environ.get("COURIER_URL", "http://localhost:8080")
    try:
        async with httpx2.AsyncClient(base_url=url, timeout=5) as client:
            response = await client.request(method, "/deliveries", params={"key": key}, json=body)
    except httpx2.TransportError as error:
        raise ToolUnavailable(f"the courier service is unreachable: {error!r}") from error
    if response.is_server_error:
        raise ToolUnavailable(f"the courier service returned {response.status_code}")
    return response
