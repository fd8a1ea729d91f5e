"""Crosses a case with entry points and forms of tool, runs those cells in one application, and judges them."""

import asyncio
import inspect
import uuid
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import product
from pathlib import Path
from typing import Any

from temporalio.worker import Worker

from countermand import Countermand, Policy, Settings, Toolset
from countermand.saga.model.errors import ToolDeclarationError
from tests.integration.options.entry_points import (
    OWN_QUEUE,
    Application,
    EntryPoint,
    OwnWorkflow,
    Trial,
    entry_points_of,
)
from tests.integration.options.provider import RATE_INTERVAL, Account, accounts
from tests.integration.options.tools import FORMS, declare, other_tools
from tests.support.own_graphs import simulated_settings

APPLIES = "applies"
RAISES = "raises before any effect"
ABSENT = "does not apply"

_AT_ONCE = 12
_DEADLINE = 60


@dataclass(frozen=True)
class Case:
    """How an option shows.

    Attributes:
        value: The option's value. In a text, ``<tool>`` stands for the tool's name.
        script: The calls to make (see ``entry_points``), or a function that makes several runs.
        shows: True afterwards if the option was set, and False if not.
        given: Other options, which are set in both cases. ``given_effect`` are left out for a read.
        kinds: The decorators to try.
        raises: The entry points, forms and kinds that reject the option; or a pair, as in ``lifespan in block``.
        no_subject: Those where it has nothing to act on, with the reason.
        before: Runs before the application starts.
    """

    option: str
    value: object
    script: str | Callable[[Trial], Awaitable[None]]
    shows: Callable[[Trial], bool | Awaitable[bool]]
    _: KW_ONLY
    given: Mapping[str, object] = field(default_factory=dict[str, object])
    given_effect: Mapping[str, object] = field(default_factory=dict[str, object])
    kinds: Sequence[str] = ("compensable", "read_only")
    raises: Collection[str] = ()
    no_subject: Mapping[str, str] = field(default_factory=dict[str, str])
    policy: Policy | None = None
    has_threads: bool = False
    before: Callable[[Settings, Sequence[Cell]], Awaitable[None]] | None = None

    def cells(self) -> list[Cell]:
        places = product(self.kinds, FORMS, entry_points_of(self.option))
        return [Cell(self, kind, form, enter) for kind, form, enter in places]


@dataclass(frozen=True, eq=False)
class Cell:
    """One place for an option. A *control* is the same without the option, and proves that the case can fail."""

    case: Case
    kind: str
    form: str
    enter: EntryPoint
    is_control: bool = False
    account: str = field(init=False, default_factory=lambda: uuid.uuid4().hex)

    @property
    def labels(self) -> set[str]:
        return {self.kind, self.form, self.enter.__name__, f"{self.form} in {self.enter.__name__}"}

    @property
    def expected(self) -> str | None:
        """None if the option has no subject here."""
        if self.is_control:
            return ABSENT
        if self.labels.intersection(self.case.raises):
            return RAISES
        return None if self.labels.intersection(self.case.no_subject) else APPLIES

    @property
    def tool(self) -> str:
        # A subagent's result is untrusted if any tool of that name in the process says so, so cases share no names.
        # The option's own name would make every error about this tool seem to name the option.
        digest = zlib.crc32(f"{self.case.option} {self.case.script}".encode())
        name = f"{self.kind}_{self.form}_{digest:x}"
        if self.case.option == "provider":
            # The cells of one tool would wait for each other's rate slots.
            name += f"_{self.enter.__name__}"
        return f"{name}_control" if self.is_control else name

    @property
    def options(self) -> dict[str, object]:
        case = self.case
        options = dict(case.given)
        if self.kind != "read_only":
            options.update(case.given_effect)
        if not self.is_control:
            options[case.option] = (
                case.value.replace("<tool>", self.tool) if isinstance(case.value, str) else case.value
            )
        return options

    def is_named_in(self, error: str) -> bool:
        """Whether an error names the option."""
        # The error for an unknown option lists all others.
        return self.case.option.rpartition(".")[2] in error.partition("choose from")[0]


def with_controls(cells: Sequence[Cell]) -> list[Cell]:
    """The cells that have a subject, and a control for each kind and entry point. The controls' forms take turns."""
    by_place: dict[object, list[Cell]] = {}
    for cell in cells:
        if cell.expected == APPLIES:
            by_place.setdefault((cell.kind, cell.enter), []).append(cell)
    controls = [replace(forms[turn % len(forms)], is_control=True) for turn, forms in enumerate(by_place.values())]
    return [cell for cell in (*controls, *cells) if cell.expected]


async def wrong_cells(case: Case, cells: Sequence[Cell], folder: Path) -> list[str]:
    """Run cells of a case, and describe those that do not end as expected."""
    accounts.update({cell.account: Account() for cell in cells})
    rates = ",".join({f"{cell.tool}={1 / RATE_INTERVAL}" for cell in cells if "provider" in cell.options})
    settings = simulated_settings(folder).model_copy(update={"provider_rates": rates})
    if case.before:
        await case.before(settings, cells)

    toolset, rejected = _declare_tools(cells)
    slots = asyncio.Semaphore(_AT_ONCE)

    async def judge(cell: Cell) -> str:
        trial = Trial(app, cell.enter, cell.tool, cell.options, cell.account, error=rejected.get(cell.tool, ""))
        async with slots:
            try:
                outcome = await asyncio.wait_for(_outcome(cell, trial), _DEADLINE)
            except TimeoutError:
                outcome = "does not end"
        if outcome == cell.expected:
            return ""
        return f"{cell.tool} in {cell.enter.__name__} {outcome}: {trial.error!r}, {trial.account}, {trial.report!r}"

    async with application(case, toolset, settings) as app:
        return [problem for problem in await asyncio.gather(*map(judge, cells)) if problem]


async def _outcome(cell: Cell, trial: Trial) -> str:
    script = cell.case.script
    if not trial.error:
        await (trial.run(script) if isinstance(script, str) else script(trial))
    if not cell.is_control and cell.is_named_in(trial.error) and not trial.account.calls:
        return RAISES
    shows = cell.case.shows(trial)
    if inspect.isawaitable(shows):
        shows = await shows
    return APPLIES if shows else ABSENT


def _declare_tools(cells: Sequence[Cell]) -> tuple[Toolset, dict[str, str]]:
    """Return the tools of some cells, and the errors of those that could not be declared."""
    members: list[Any] = other_tools()
    rejected: dict[str, str] = {}
    for name, cell in {cell.tool: cell for cell in cells}.items():
        try:
            tool = declare(name, cell.form, cell.kind, cell.options)
            members.append(Toolset(tool, lifespan=nullcontext) if cell.form == "lifespan" else tool)
        except ToolDeclarationError as error:
            rejected[name] = str(error)
    return Toolset(*members), rejected


@asynccontextmanager
async def application(case: Case, tools: Toolset, settings: Settings) -> AsyncGenerator[Application]:
    async with Countermand(tools, name="options", settings=settings) as sagas:
        client = await sagas.client()
        async with Worker(client, task_queue=OWN_QUEUE, workflows=[OwnWorkflow]):
            yield Application(sagas, tools.declared, case.policy, has_threads=case.has_threads)
