"""The order's four calls to the simulated providers, and how to find and undo each: the same for all contenders.

With ``PROVIDERS="without keys"``, the providers are used like ordinary ones. The simulator requires a key, so each
request gets a random one: a repeat is then a new call, and an undo by id does not stop a call that arrives later.

Uses only the standard library, because each contender runs in its own environment.
"""

import json
import os
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen
from uuid import uuid4

HAVE_KEYS = os.environ.get("PROVIDERS") != "without keys"
"""Whether the providers accept idempotency keys, and reject a key after its undo."""

STEPS = ("reserve", "charge", "provision", "route")

ATTEMPTS, FIRST_DELAY_S = 5, 0.5
"""The retries that every contender is configured with. The delay doubles, so they last 7.5 seconds."""

TIMEOUT_S = 10
"""How long the client waits for a response."""

_FORWARD: dict[str, tuple[str, dict[str, object]]] = {
    "reserve": ("inventory/reserve", {"plan": "small"}),
    "charge": ("payments/authorize", {"amount": 149_00, "currency": "usd"}),
    "provision": ("cloud/create_cluster", {"plan": "small", "region": "eu-west"}),
    "route": ("dns/register", {"values": ["192.0.2.1"]}),
}
_UNDO = {
    "reserve": "inventory/release",
    "charge": "payments/void",
    "provision": "cloud/terminate_cluster",
    "route": "dns/unregister",
}
_LIST = {
    "reserve": "inventory/list_reservations",
    "charge": "payments/list_payments",
    "provision": "cloud/list_clusters",
    "route": "dns/list_records",
}
_UNDONE = {"released", "voided", "terminating", "terminated"}

_first_requests: dict[tuple[str, str], Request] = {}
"""By step and order, for ``deliver_late``."""


class Refused(Exception):
    """The provider refused the call, which had no effect."""


class Unavailable(Exception):
    """There was no usable response: the call may have had its effect."""


def call(step: str, order: str, key: str = "") -> dict[str, str]:
    """Make a step's call, with this key or else the order's. Without keys, make it only if ``find`` finds nothing.

    Raises:
        Refused: It had no effect, and a repetition would not change that.
        Unavailable: It may have had an effect.
    """
    if HAVE_KEYS or not find(step, order):
        path, body = _FORWARD[step]
        request = _post(path, key or _key(step, order), {**body, **_reference(step, order)})
        _first_requests.setdefault((step, order), request)
        _send(request)
    return {"order": order}


def undo(step: str, order: str, key: str = "") -> dict[str, bool]:
    """Undo a step's call by its key, or without keys all that ``find`` finds. Says whether anything was ``undone``.

    Raises:
        Refused: The provider can't undo it.
        Unavailable: It may have been undone.
    """
    if HAVE_KEYS:
        key = key or _key(step, order)
        requests = [_post(_UNDO[step], f"{key}:undo", {"original_key": key})]
    else:
        requests = [_post(_UNDO[step], _key(step, order), {"id": found}) for found in find(step, order)]
    outcomes = [_send(request)["outcome"] for request in requests]
    return {"undone": "done" in outcomes}


def find(step: str, order: str) -> list[str]:
    """The ids of what a step has created for the order, unless it is undone.

    Raises:
        Unavailable: The provider does not respond.
    """
    # One page is enough, because the providers are emptied before each fault.
    listed = _send(_get(_LIST[step], limit=100))["data"]
    reference = _reference(step, order)
    return [item["id"] for item in listed if reference.items() <= item.items() and item.get("status") not in _UNDONE]


def has_landed(step: str, key: str) -> bool:
    """Whether the call with this key is in effect.

    Raises:
        Unavailable: The provider does not say.
    """
    provider = _FORWARD[step][0].partition("/")[0]
    status = _send(_get(f"{provider}/probe", key=key))["status"]
    if status == "unknown":
        raise Unavailable(f"{provider} can't tell yet")
    return status == "landed"


def deliver_late(order: str) -> None:
    """A fault, and not for contenders: deliver the order's first request for a cluster now, as a slow proxy would."""
    with suppress(Refused):
        _send(_first_requests["provision", order])


def _key(step: str, order: str) -> str:
    """The idempotency key of a step's call: the same at each attempt, or without keys a new one."""
    return f"{order}:{STEPS.index(step) + 1}" if HAVE_KEYS else uuid4().hex


def _reference(step: str, order: str) -> dict[str, str]:
    """The field by which a provider knows the order."""
    return {"name": f"{order}.example.com"} if step == "route" else {"reference": order}


def _get(path: str, **query: object) -> Request:
    return Request(f"{os.environ['WORLD_URL']}/{path}?{urlencode(query)}")  # noqa: S310 - the simulator's address


def _post(path: str, key: str, body: dict[str, object]) -> Request:
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    return Request(f"{os.environ['WORLD_URL']}/{path}", json.dumps(body).encode(), headers)  # noqa: S310 - see above


def _send(request: Request) -> dict[str, Any]:
    try:
        with urlopen(request, timeout=TIMEOUT_S) as response:  # noqa: S310 - see above
            return json.load(response)
    except HTTPError as error:
        text = error.read().decode()
        final = error.code < HTTPStatus.INTERNAL_SERVER_ERROR and "idempotency_key_in_use" not in text
        raise (Refused if final else Unavailable)(f"{request.selector}: {text}") from error
    except (OSError, HTTPException) as error:
        raise Unavailable(f"{request.selector}: no response ({error!r})") from error
