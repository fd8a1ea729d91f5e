"""A wrapped graph that places the orders at the same time. Each order's outage begins just before its first write.

Its argument is the pid of the router's namespace. It prints the endings, and when it gave up on each request.
"""

import json
import ssl
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import TypedDict

import httpx
from langgraph.graph import START, StateGraph

from countermand import Call, Countermand, Matches, SagaRolledBack, compensable
from tests.network.outages import OUTAGES, Outage

IN_ROUTER = ["nsenter", f"--target={sys.argv[1]}", "--net"]
TLS = ssl.create_default_context()
CLIENTS = {
    # The write reuses the connection of the lookup before it. A new one would fail before anything is sent.
    order: httpx.Client(
        base_url=f"http://{outage.address}", limits=httpx.Limits(keepalive_expiry=60), verify=TLS, trust_env=False
    )
    for order, outage in OUTAGES.items()
}
COMING = dict(OUTAGES)
GAVE_UP: dict[str, float] = {}


def begin(outage: Outage) -> None:
    """Have the router drop packets silently, for the time of this outage."""

    def change_rules(verb: str) -> None:
        for direction in outage.directions:
            rule = ["ip", "rule", verb, "priority", "1", direction, outage.address, "blackhole"]
            subprocess.run([*IN_ROUTER, *rule], check=True)

    change_rules("add")
    threading.Timer(outage.seconds, change_rules, ["delete"]).start()


def find(call: Call) -> Matches:
    order = call.args["order"]
    return Matches({found: found for found in CLIENTS[order].get(f"/{order}").raise_for_status().json()})


def refund(call: Call) -> None:
    order = call.args["order"]
    CLIENTS[order].delete(f"/{order}/{call.result}").raise_for_status()


@compensable(
    undo=refund, probe=find, lands_within=timedelta(seconds=2), visible_within=timedelta(seconds=1), refusals=()
)
def charge(order: str) -> str:
    """Charge for an order."""
    if outage := COMING.pop(order, None):
        begin(outage)
    request = uuid.uuid4().hex
    try:
        return CLIENTS[order].post(f"/{order}", headers={"Request-Id": request}).raise_for_status().json()
    except httpx.TransportError:
        GAVE_UP[request] = time.monotonic()
        raise


class State(TypedDict):
    order: str


def pay(state: State) -> None:
    charge(state["order"])


def main() -> None:
    with Countermand(charge, name="shop") as sagas, ThreadPoolExecutor(len(OUTAGES)) as threads:
        agent = sagas.wrap(StateGraph(State).add_node(pay).add_edge(START, "pay").compile())

        def place(order: str) -> str:
            try:
                agent.invoke({"order": order})
            except SagaRolledBack as rolled_back:
                return str(rolled_back)
            return "committed"

        endings = list(threads.map(place, OUTAGES))
    json.dump({"endings": endings, "gave_up": GAVE_UP}, sys.stdout)


if __name__ == "__main__":
    main()
