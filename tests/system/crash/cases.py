"""The cases of the crash matrix: where an order is held, and how it is disrupted there."""

import zlib
from collections.abc import Iterator
from enum import StrEnum

from countermand.saga.model.types import FrozenModel


class Order(StrEnum):
    """Who chooses the order's steps: a fixed plan or the demo's four agents."""

    PLAN = "plan"
    TURN = "turn of an agent"


class Phase(StrEnum):
    """What the order is doing when it is held."""

    FORWARD = "forward"
    UNDO = "undo"
    RECOVERY = "recovery"


class Moment(StrEnum):
    """Where in a call it is held: before its effect, after it but before the acknowledgement, or between two attempts.

    ``BETWEEN`` is between workflow tasks: no call runs, and the next attempt is not due yet.
    """

    BEFORE = "before"
    AFTER = "after"
    BETWEEN = "between"


class Disruption(StrEnum):
    """What is injected while the order is held."""

    KILL_WORKER = "SIGKILL of the worker"
    STOP_WORKER = "SIGSTOP and SIGCONT of the worker"
    KILL_ALL = "SIGKILL of everything"
    RESTART_TEMPORAL = "restart of Temporal"
    CUT_TEMPORAL = "worker cut off Temporal"
    CUT_WORLD = "worker cut off the world"
    CUT_REDIS = "worker cut off Redis"
    CANCEL = "cancel"
    TERMINATE = "terminate"
    RESET = "reset"
    TIME_OUT = "time-out"


SINGLE_ORDER = {Disruption.CANCEL, Disruption.TERMINATE, Disruption.RESET, Disruption.TIME_OUT}
"""Disruptions of a single order; the others affect all orders at once."""

OPERATIONS: dict[int, tuple[str, str | None]] = {
    2: ("inventory.reserve", "inventory.release"),
    3: ("payments.authorize", "payments.void"),
    4: ("cloud.create_cluster", "cloud.terminate_cluster"),
    5: ("cloud.create_load_balancer", "cloud.delete_load_balancer"),
    6: ("cloud.create_load_balancer", "cloud.delete_load_balancer"),
    7: ("dns.register", "dns.unregister"),
    8: ("payments.capture", "payments.refund"),
    9: ("mail.send", None),
}
"""The steps with an effect: the provider's operation and its undo."""

CAPTURE, MAIL = 8, 9

_SAMPLED_PHASE = {
    Disruption.TERMINATE: Phase.FORWARD,
    Disruption.KILL_WORKER: Phase.FORWARD,
    Disruption.RESTART_TEMPORAL: Phase.FORWARD,
    Disruption.TIME_OUT: Phase.FORWARD,
    Disruption.CUT_REDIS: Phase.FORWARD,
    Disruption.CANCEL: Phase.UNDO,
    Disruption.STOP_WORKER: Phase.UNDO,
    Disruption.CUT_TEMPORAL: Phase.UNDO,
    Disruption.RESET: Phase.UNDO,
    Disruption.KILL_ALL: Phase.RECOVERY,
    Disruption.CUT_WORLD: Phase.RECOVERY,
}


class Case(FrozenModel):
    """A disruption of an order that is held at one point of a step."""

    plan: Order
    step: int
    phase: Phase
    moment: Moment
    disruption: Disruption

    @property
    def point(self) -> str:
        """Where the order is held."""
        call = {Phase.FORWARD: "", Phase.UNDO: "undo, ", Phase.RECOVERY: "undo in recovery, "}[self.phase]
        moment = {
            Moment.BEFORE: "before the effect",
            Moment.AFTER: "after the effect and before the acknowledgement",
            Moment.BETWEEN: "between workflow tasks",
        }[self.moment]
        return call + moment

    @property
    def name(self) -> str:
        """The case in test output."""
        return f"{self.plan}, step {self.step}, {self.point}, {self.disruption}"

    def seed(self, attempt: int) -> int:
        """The seed for the random choices of an attempt."""
        return zlib.crc32(f"{self.name} {attempt}".encode())

    @property
    def operation(self) -> str:
        """The provider's operation at which the order is held."""
        forward, undo = OPERATIONS[self.step]
        return forward if self.phase is Phase.FORWARD else undo or ""

    @property
    def activity(self) -> str:
        """The id of the Temporal activity that is pending while the order is held."""
        return f"step:{self.step}" if self.phase is Phase.FORWARD else f"step:{self.step}:undo"


def all_cases() -> list[Case]:
    """Every case, in a fixed order."""
    return list(_cases())


def sample_cases() -> list[Case]:
    """A sample for CI: every disruption in one phase, at two points of different steps."""
    cases = all_cases()
    chosen: list[Case] = []
    for number, (disruption, phase) in enumerate(_SAMPLED_PHASE.items()):
        first = Order.TURN if disruption is Disruption.CUT_REDIS else Order.PLAN
        # On a busy machine, the agents don't reach their step before the timeout.
        second = Order.TURN if phase is Phase.FORWARD and disruption is not Disruption.TIME_OUT else Order.PLAN
        for place, plan in enumerate((first, second)):
            mine = [case for case in cases if (case.plan, case.disruption, case.phase) == (plan, disruption, phase)]
            # The stride and the number of moments are coprime, so all moments occur.
            chosen.append(mine[(number + place * 13) % len(mine)])
    # Its mail is sent, and no graph is left to answer: the recovery must report every effect.
    mailed = Case(plan=Order.TURN, step=MAIL, phase=Phase.FORWARD, moment=Moment.AFTER, disruption=Disruption.TERMINATE)
    return [*chosen, mailed]


def _cases() -> Iterator[Case]:
    for disruption in Disruption:
        for phase in Phase:
            # A recovery has no timeout, and a plan does not use Redis.
            if disruption is Disruption.CUT_REDIS or (phase is Phase.RECOVERY and disruption is Disruption.TIME_OUT):
                continue
            for step, (_, undo) in OPERATIONS.items():
                if undo is None and phase is not Phase.FORWARD:
                    continue
                for moment in Moment:
                    # The timeout expires before the pause between two attempts can be observed.
                    if (moment, disruption) == (Moment.BETWEEN, Disruption.TIME_OUT):
                        continue
                    yield Case(plan=Order.PLAN, step=step, phase=phase, moment=moment, disruption=disruption)
        for step in OPERATIONS:
            for moment in (Moment.BEFORE, Moment.AFTER):
                yield Case(plan=Order.TURN, step=step, phase=Phase.FORWARD, moment=moment, disruption=disruption)
