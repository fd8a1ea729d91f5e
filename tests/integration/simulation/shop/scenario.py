"""What happens in one run, as data: the shop's behaviour, the tool's declaration, the sagas and their faults.

Each fault belongs to one request of one call. So a scenario can be played again with another declaration.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Literal, NamedTuple

WriteFault = Literal[
    "none", "429", "no connection", "503", "forwarded", "never arrives", "answer lost", "late", "retransmitted",
    "slow", "cut off", "killed", "declined", "decline lost", "half", "slow half",
]  # fmt: skip
"""What happens to a request that places an order.

``forwarded``: a proxy answers HTTP 503, and delivers it all the same. ``late``: likewise, with HTTP 504.
``retransmitted``: it arrives after its client has timed out. ``slow``: the shop works on it while its client waits.
``cut off``: its worker loses its connection to Temporal, and sends it later. ``killed``: its worker dies after sending.
``declined``: it leaves a failed order, which lookups show. ``half``: only the first row of a bulk order lands.
``slow half``: the second row follows later.
"""

LookupFault = Literal["none", "slow", "stale", "hangs", "503", "401"]
"""A ``slow`` lookup reads after its delay, and a ``stale`` one before."""

REJECTIONS: tuple[WriteFault, ...] = ("429", "no connection")
DECLINES: tuple[WriteFault, ...] = ("declined", "decline lost")
_UNANSWERED: tuple[WriteFault, ...] = (
    "never arrives", "never arrives", "answer lost", "answer lost", "late", "retransmitted", "slow", "cut off",
    "killed",
)  # fmt: skip

DEFAULT_DELAY = 180
DEFAULT_LAG = 10
BATCH_DEADLINE = 900
"""The documented defaults, in seconds."""


class Fault(NamedTuple):
    """The fault of one request. Each of its delays takes this ``share`` of the longest time that it may take."""

    kind: WriteFault
    share: float = 0.97


@dataclass(frozen=True)
class Behaviour:
    """What is true of the shop. Times are in seconds.

    Attributes:
        delay: The longest time from a request's arrival to its effect.
        lag: The longest time until a lookup shows a change.
        retransmission: The longest time for which the network delivers a request that its sender has given up.
        has_proxy: Whether HTTP 503 may hide an effect.
        rows: How many rows an order has, which land one by one.
        resumes: Whether a resent order adds only its missing rows.
        keys_first_row: Whether the first row of a bulk order is written only once for a key, even if it was removed.
    """

    delay: int = 20
    lag: int = 3
    retransmission: int = 0
    has_proxy: bool = False
    rows: int = 1
    resumes: bool = False
    keys_first_row: bool = False


@dataclass(frozen=True)
class Declaration:
    """What the tool declares.

    The probe ``exists`` returns True for an equal order, ``record`` returns the newest one, and ``matches`` all.
    """

    irreversible: bool = False
    key: bool = False
    undo_by_key: bool = False
    undo_by_id: bool = True
    probe: Literal["exists", "record", "matches", "key"] | None = None
    lands_within: int | None = None
    visible_within: int | None = None
    timeout: int = 20
    busy: bool = False
    resumes: bool = False
    locks: bool = False

    @property
    def relies_on_locks(self) -> bool:
        """Whether only the locks keep an undo from hitting a later order. Its failed undos then land late."""
        return self.locks and not (self.undo_by_id or self.undo_by_key)


@dataclass(frozen=True)
class Order:
    """One call, and the faults of its first requests."""

    item: str = "tea"
    faults: tuple[Fault, ...] = ()


@dataclass(frozen=True)
class Saga:
    """One saga. If it ``fails``, a further step after its orders is refused."""

    orders: tuple[Order, ...]
    starts_at: float = 0
    parallel: bool = False
    fails: bool = False
    cancelled_after: float | None = None


@dataclass(frozen=True)
class Scenario:
    """One run.

    Attributes:
        older: The statuses of the orders for tea that exist before.
        deadline: The sagas' recovery timeout, in seconds.
        lookup_fault: What happens to all lookups in the time ``lookup_fault_during``.
        undo_faults: How many of a step's undos fail: the first before its effect, and the second after it.
        lost_workers: The share of all tasks whose worker is lost, in the first minute.
        seed: Determines those tasks, and the short delays of all messages.
    """

    declaration: Declaration
    sagas: tuple[Saga, ...]
    shop: Behaviour = Behaviour()
    older: tuple[str, ...] = ()
    deadline: int = BATCH_DEADLINE
    lookup_fault: LookupFault = "none"
    lookup_fault_during: tuple[float, float] = (0, 0)
    undo_faults: int = 0
    workers: int = 2
    lost_workers: float = 0
    seed: int = 0

    @property
    def orders(self) -> list[Order]:
        """The calls of all sagas."""
        return [order for saga in self.sagas for order in saga.orders]


def random_scenario(seed: int) -> Scenario:
    """A scenario whose declaration is true, as are the defaults on which that relies."""
    draw = Random(seed)  # noqa: S311 - not a secret
    is_bulk = draw.random() < 0.2
    shop = Behaviour(
        delay=draw.choice((2, 2, 18, 18, DEFAULT_DELAY)),
        lag=draw.choice((0, 3, 3, DEFAULT_LAG, DEFAULT_LAG, 45)),
        retransmission=draw.choice((0, 0, 120)),
        has_proxy=draw.random() < 0.5,
        rows=2 if is_bulk else 1,
        resumes=is_bulk and draw.random() < 0.3,
        keys_first_row=is_bulk and seed % 2 == 0,
    )
    declaration = replace(_declaration(draw, shop), undo_by_id=seed % 3 != 1)
    if declaration.probe == "record" and not is_bulk and seed % 5 == 2:
        declaration = replace(declaration, probe="exists")
    starts = (0, *draw.choices((0, 0.3, 2, 8, 40, 200), k=draw.choice((0, 0, 0, 1, 1, 1, 2))))
    lookups_fail_at = draw.choice((0, 0, 1, 12))
    return Scenario(
        declaration,
        tuple(_saga(draw, shop, declaration, start) for start in starts),
        shop,
        older=draw.choice(((), (), (), ("paid",), ("paid",), ("declined",), ("paid", "declined"))),
        deadline=draw.choice((30, BATCH_DEADLINE)),
        lookup_fault=draw.choice(("slow", "stale", "hangs", "503", "401")) if draw.random() < 0.3 else "none",
        lookup_fault_during=(lookups_fail_at, lookups_fail_at + draw.choice((0.6, 4, 15, 70))),
        undo_faults=draw.choice((0, 0, 0, 1, 2)),
        workers=draw.choice((1, 2)),
        lost_workers=0.1 if draw.random() < 0.15 else 0,
        seed=seed,
    )


def _declaration(draw: Random, shop: Behaviour) -> Declaration:
    is_bulk = shop.rows > 1
    irreversible = draw.random() < 0.25
    key = not is_bulk and draw.random() < 0.25
    has_probe = draw.random() < (0.7 if key else 0.95)
    return Declaration(
        irreversible=irreversible,
        key=key,
        undo_by_key=key and not irreversible and draw.random() < 0.4,
        probe=draw.choice(("record", "key", *(() if is_bulk else ("matches", "matches")))) if has_probe else None,
        lands_within=shop.delay if draw.random() < 0.7 else None,
        visible_within=shop.lag if draw.random() < 0.6 or shop.lag > DEFAULT_LAG else None,
        timeout=draw.choice((20, 60)),
        busy=not shop.has_proxy and draw.random() < 0.3,
        resumes=shop.resumes and has_probe and draw.random() < 0.6,
        locks=draw.random() < 0.1,
    )


def _saga(draw: Random, shop: Behaviour, declaration: Declaration, starts_at: float) -> Saga:
    kinds: list[WriteFault] = [*_UNANSWERED, *REJECTIONS, "503", draw.choice(DECLINES)]
    if shop.has_proxy:
        kinds.append("forwarded")
    if shop.rows > 1:
        kinds.extend(("half", "slow half") * 5)

    def order() -> Order:
        chosen = draw.choices(kinds, k=draw.choice((0, 0, 1, 1, 1, 1, 2)))
        faults = tuple(Fault(kind, draw.choice((0.02, 0.4, 0.97, 0.97))) for kind in chosen)
        return Order("tea" if draw.random() < 0.9 else "rice", faults)

    is_reversible = not declaration.irreversible
    return Saga(
        (order(), order()) if is_reversible and draw.random() < 0.2 else (order(),),
        starts_at,
        parallel=draw.random() < 0.5,
        fails=is_reversible and draw.random() < 0.3,
        cancelled_after=draw.uniform(0, draw.choice((1, 10, 60))) if draw.random() < 0.2 else None,
    )


def with_one_more(declared: Declaration, shop: Behaviour) -> Iterator[Declaration]:
    """The declarations that say one more thing which is true of the shop."""
    additions = (
        (declared.lands_within is None, replace(declared, lands_within=shop.delay)),
        (declared.visible_within is None, replace(declared, visible_within=shop.lag)),
        (not shop.has_proxy, replace(declared, busy=True)),
        (shop.resumes and declared.probe, replace(declared, resumes=True)),
        (shop.rows == 1, replace(declared, key=True)),
        (declared.key and not declared.irreversible, replace(declared, undo_by_key=True)),
        (not declared.irreversible, replace(declared, undo_by_id=True)),
        (declared.probe is None, replace(declared, probe="record")),
        (declared.probe is None and shop.rows == 1, replace(declared, probe="exists")),
        # ``exists`` leaves declined orders out, which the others can't tell from ones whose status has moved on.
        (declared.probe in {None, "record"} and shop.rows == 1, replace(declared, probe="matches")),
        (True, replace(declared, probe="key")),
    )
    return (more for applies, more in additions if applies and more != declared)
