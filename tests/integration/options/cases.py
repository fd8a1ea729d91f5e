"""For each option, some calls, and what the provider sees only if the option is set."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

from countermand import CustomerNotice, Limit, Limits, Policy, Principal, SagaState, Settings, Toolset
from countermand.saga.model.tool_options import ListedEffect
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.records.search import SagaListItem
from countermand.saga.records.store import records_of
from countermand.saga.recovery.reconcile import reconcile
from countermand.testing.servers import until
from tests.integration.options import provider
from tests.integration.options.entry_points import Trial, served
from tests.integration.options.matrix import Case, Cell, application
from tests.integration.options.provider import CODE, PRICE
from tests.integration.options.tools import declare, in_thread
from tests.support.sagas.approvals import wait_for_approvals

SECOND = timedelta(seconds=1)
MOMENT = timedelta(milliseconds=200)

KEYED = {"compensable.undo_by": "key"}
FENCED = {"compensable.undo_by": "fenced_key"}
ONE_ATTEMPT = {"max_attempts": 1}
PROMPT = {"lands_within": MOMENT, "visible_within": MOMENT}
BELIEVED = {"success": lambda _: True}
"""Without this, an exact probe is asked after each call."""

NO_ALTERNATIVES = {"alternatives": ()}
PRICED = {"price": provider.price} | NO_ALTERNATIVES

NOBODY_APPROVES = Policy(approval_within=MOMENT)
ONE_PURCHASE = Policy(limits=Limits(saga=Limit(money=PRICE)))

NO_MESSAGE: dict[str, str] = dict.fromkeys(
    ("block", "own_workflow"), "code orders its own calls: there is no model's message"
)
NO_GRAPH: dict[str, str] = dict.fromkeys(("block", "own_workflow"), "there is no graph to interrupt")
OWN_REFUSALS = {"own_workflow": "its code decides what follows a refusal"}

IN_GRAPH = ("as_node", "in_node", "in_served")
SERVED = ("served", "in_served")
ON_WORKER = [f"lifespan in {entry_point}" for entry_point in ("sync_wrap", "async_wrap", "block", "served")]
INNER_BLOCK = ("block_in_block", "block_in_node")

UNDONE = ("compensable", "restorable", "read_only")

not_for_reads = partial(Case, raises=("read_only",))
of_effect = partial(Case, kinds=("compensable",))
of_read = partial(Case, kinds=("read_only",))
of_restorable = partial(Case, kinds=("restorable",))
of_irreversible = partial(Case, kinds=("irreversible",))

# Observations.


def calls(*expected: str) -> Callable[[Trial], bool]:
    return lambda trial: trial.account.calls == [*expected]


def leaves(*expected: str) -> Callable[[Trial], bool]:
    return lambda trial: bool(trial.account.calls) and trial.account.effects == {*expected}


def restores(*, note: str = "old") -> Callable[[Trial], bool]:
    return lambda trial: (
        bool(trial.account.versions) and trial.account.row == {"what": "old", "note": note, "etag": "1"}
    )


def is_undone_and_ends(state: SagaState) -> Callable[[Trial], bool]:
    return lambda trial: trial.account.undos == ["a"] and trial.report is not None and trial.report.state is state


def takes_turns(trial: Trial) -> bool:
    return trial.account.calls == ["slow", "b"] and not trial.account.overlapped


def is_given_up(trial: Trial) -> bool:
    """A worker repeats the slow call. A graph can't while it still runs that call, which is then undone."""
    return len(trial.account.calls) > 1 or bool(trial.account.undos)


def is_not_watched(trial: Trial) -> bool:
    return trial.account.undos == ["down"] and trial.report is not None and not trial.report.residuals


def leaves_no_watch(trial: Trial) -> bool:
    return trial.account.calls == ["down"] and trial.report is not None and not trial.report.residuals


def is_watched_for_hours(trial: Trial) -> bool:
    later = datetime.now(UTC) + timedelta(hours=1)
    return trial.report is not None and any((each.watched_until or later) > later for each in trial.report.residuals)


def is_resumed(trial: Trial) -> bool:
    return trial.account.calls == ["half", "half"] and not trial.account.undos


def is_overtaken(trial: Trial) -> bool:
    """The earlier call is undone before the stuck undo succeeds."""
    return "a" in trial.account.undos[: provider.STUCK_ATTEMPTS + 1]


def is_not_probed(trial: Trial) -> bool:
    """A probe by values is asked before its call."""
    return trial.account.calls == ["a"] and trial.account.probes == 0


def is_paced(trial: Trial) -> bool:
    gaps = [later - earlier for earlier, later in pairwise(trial.account.times)]
    return len(gaps) == 1 and gaps[0] > provider.RATE_INTERVAL / 2


async def is_undone_later(trial: Trial) -> bool:
    return await in_thread(lambda: trial.account.wait_for(trial.account.undos, 1))


async def is_undone_twice(trial: Trial) -> bool:
    return await in_thread(lambda: trial.account.wait_for(trial.account.undos, 2))


async def no_effects() -> list[ListedEffect]:
    return []


async def is_found_missing(trial: Trial) -> bool:
    if trial.report is None:
        return False
    client = await trial.app.sagas.client()
    await client.get_workflow_handle(trial.report.id).result()
    return any(finding.saga_id == trial.report.id for finding in (await reconcile(client)).findings)


def is_listed(matches: Callable[[SagaListItem], bool]) -> Callable[[Trial], Awaitable[bool]]:
    async def shows(trial: Trial) -> bool:
        if trial.report is None:
            return False
        client = await trial.app.sagas.client()
        lines = partial(records_of(client).list_items_of, client, Principal(), [trial.report.id])
        await until(lines)
        return matches((await lines())[0])

    return shows


async def reads_as_revoked(trial: Trial) -> bool:
    if trial.report is None:
        return False
    await trial.app.sagas.arevoke(trial.report.id, by="grace", reason="not wanted")
    await until(partial(is_listed(lambda line: line.state is SagaState.PARTLY_COMPENSATED), trial))
    return await is_listed(lambda line: line.ending == "revoked")(trial)


# Scripts of several runs.


async def two_at_once(trial: Trial) -> None:
    first = asyncio.create_task(trial.run("tool:slow"))
    await in_thread(lambda: trial.account.wait_for(trial.account.calls, 1, seconds=60))
    await trial.run("tool:b")
    await first


async def twice(trial: Trial) -> None:
    await trial.run("tool:a")
    await trial.run("tool:a")


async def _grant_in_inbox(trial: Trial) -> None:
    """A served graph does not return its interrupt, but waits for an answer in the inbox."""
    if trial.enter is served:
        client = await trial.app.sagas.client()
        (request,) = await wait_for_approvals(client.get_workflow_handle(f"{trial.id}/t1"))
        await decide_approval(client, request.id, granted=True, by="grace")


def confirmed(script: str) -> Callable[[Trial], Awaitable[None]]:
    async def run(trial: Trial) -> None:
        operator = asyncio.create_task(_grant_in_inbox(trial))
        try:
            await trial.run(script)
        finally:
            operator.cancel()
        if not trial.error and trial.enter is not served:
            await trial.say("yes")

    return run


async def edited(trial: Trial) -> None:
    await trial.run("catalog:first")
    before = await trial.app.agent.aget_state(trial.config)
    await trial.run("tool:a")
    trial.checkpoint = before.config["configurable"]
    await trial.run("tool:b")


async def call_under_former_names(settings: Settings, cells: Sequence[Cell]) -> None:
    names = {f"old_{cell.tool}" for cell in cells}
    tools = [declare(name, "function", "compensable", {"once_per": "{args.account}"}) for name in names]
    async with application(cells[0].case, Toolset(*tools), settings) as earlier_release:
        for cell in cells:
            await Trial(earlier_release, cell.enter, f"old_{cell.tool}", {}, cell.account).run("tool:a")


_EXECUTION = [
    Case("timeout", SECOND, "tool:slow", is_given_up, given_effect=FENCED),
    Case("max_attempts", 2, "tool:down", calls("down", "down"), given_effect=FENCED),
    Case("provider", "<tool>", "tool:a, tool:b", is_paced),
    Case("after", ("hold",), "tool:b hold:slow", takes_turns, no_subject=NO_MESSAGE),
    of_effect("optional", True, "tool:down, hold:b", leaves("b"), given=FENCED | ONE_ATTEMPT),
    of_effect("optional", True, "hold:a, tool:refused", leaves("a"), no_subject=OWN_REFUSALS),
    of_read("optional", False, "hold:a, tool:down, hold:b", calls("a", "down"), given=ONE_ATTEMPT),
    of_effect("timeout", SECOND, "tool:slow_undo, hold:refused", lambda trial: len(trial.account.undos) > 1),
    of_effect("compensable.independent_undo", True, "hold:a, tool:stuck, hold:refused", is_overtaken),
]

_GUARANTEES = [
    not_for_reads("idempotent", True, "tool:down", calls("down", "down", "down"), given={"max_attempts": 3}),
    not_for_reads("classify", lambda _: "busy", "tool:busy", calls("busy", "busy")),
    not_for_reads(
        "lands_within", timedelta(hours=2), "tool:down", is_watched_for_hours, given_effect=KEYED | ONE_ATTEMPT
    ),
    not_for_reads("lands_within", 0, "tool:down", leaves_no_watch, given_effect=KEYED | ONE_ATTEMPT, kinds=UNDONE),
    not_for_reads(
        "visible_within", timedelta(hours=2), "tool:down", is_watched_for_hours, given_effect=KEYED | ONE_ATTEMPT
    ),
    of_effect(
        "compensable.resumes", True, "tool:half", is_resumed, given={"compensable.probe": provider.probe} | PROMPT
    ),
    of_irreversible(
        "irreversible.resumes", True, "tool:half", is_resumed, given={"irreversible.probe": provider.probe} | PROMPT
    ),
    of_effect("compensable.undo_by", "fenced_key", "tool:down", is_not_watched, given=KEYED | ONE_ATTEMPT),
    of_effect(
        "compensable.undo_by",
        "id",
        "tool:a, hold:refused",
        is_undone_twice,
        # An undo by values is not repeated once the call must be visible.
        given={"compensable.undo": provider.undo_too_early, "visible_within": timedelta(milliseconds=1)},
    ),
]

_TRUST = [
    Case("ids", {"what": "voucher"}, "hold:a, tool:b", calls("a")),
    Case("ids", {"result.code": "voucher"}, f"tool:a, spend:{CODE}", calls("a", CODE)),
    Case("owns", lambda call: call.args["what"] == "a", "tool:a, tool:b", calls("a")),
    Case("trusted_output", False, "tool:a, hold:b", calls("a"), policy=NOBODY_APPROVES),
    Case(
        "trusted_output",
        ("code",),
        f"tool:a, remit:{CODE}",
        calls("a", CODE),
        given={"trusted_output": False},
        policy=NOBODY_APPROVES,
    ),
    of_effect(
        "sensitive", ("what",), f"catalog:a, inbox:b, tool:{CODE}", leaves("a", "b", CODE), policy=NOBODY_APPROVES
    ),
    of_read("sensitive", ("what",), f"inbox:a, tool:{CODE}", calls("a"), policy=NOBODY_APPROVES),
]

# These show in operators' reports, and not at the provider.
_MONITORING = [
    not_for_reads("list_effects", no_effects, "tool:a", is_found_missing),
    not_for_reads("summary", "one {what}", "tool:a", is_listed(lambda line: line.summary == "one a")),
    Case(
        "money",
        "capture",
        "tool:a",
        is_listed(lambda line: line.money == (str(PRICE),)),
        raises=("read_only", "json_schema"),
    ),
]

_COST = [
    not_for_reads("price", "free", "tool:a", leaves("a"), policy=ONE_PURCHASE),
    not_for_reads(
        "price", provider.price, "tool:a, tool:b", calls("a"), given_effect=NO_ALTERNATIVES, policy=ONE_PURCHASE
    ),
    not_for_reads(
        "purchase",
        "account",
        "prepay:a, tool:b",
        leaves("a", "b"),
        given_effect=PRICED | {"paid_by": "prepay"},
        policy=ONE_PURCHASE,
    ),
    not_for_reads("paid_by", "prepay", "hold:a, tool:b", calls("a"), given_effect=PRICED | {"purchase": "account"}),
]

_KEYWORDS = [
    Case("approval", "always", "hold:a, tool:b", calls("a"), policy=NOBODY_APPROVES),
    not_for_reads("locks", "{args.account}", two_at_once, takes_turns),
    not_for_reads("locks", lambda call: call.args["account"], two_at_once, takes_turns),
    not_for_reads("once_per", "{args.account}", twice, calls("a")),
    not_for_reads("success", lambda _: False, "hold:a, tool:b, hold:c", calls("a", "b"), given={"max_attempts": 1}),
    not_for_reads("refusals", [LookupError], "tool:sold_out", calls("sold_out"), given_effect=FENCED),
    not_for_reads("partly_done", lambda _: True, "tool:a", leaves()),
    of_effect(
        "partly_done",
        lambda call: call.args["what"] == "a",
        "tool:a, tool:b",
        leaves("b"),
        given={"alternatives": ["what"]},
        no_subject=OWN_REFUSALS,
    ),
    not_for_reads(
        "interrupts_first",
        True,
        confirmed("tool:asking"),
        leaves("asking"),
        has_threads=True,
        no_subject=NO_GRAPH,
        raises=("read_only", *ON_WORKER),
    ),
    not_for_reads(
        "alternatives",
        ["what"],
        "hold:a, tool:refused, tool:b",
        leaves("a", "b"),
        given_effect=NO_ALTERNATIVES,
        no_subject=OWN_REFUSALS,
    ),
    of_effect(
        "alternatives",
        "any",
        "tool:refused, tool:b",
        leaves("b"),
        no_subject=OWN_REFUSALS | {"block": "only a model reads a refusal"},
    ),
    of_irreversible("irreversible.only_informs", True, "hold:b, tool:a", reads_as_revoked),
    of_irreversible("irreversible.outbox", True, "tool:a, hold:b", calls("b", "a")),
    of_effect(
        "formerly",
        "old_<tool>",
        "tool:a, hold:b",
        calls("a", "b"),
        given={"once_per": "{args.account}"},
        before=call_under_former_names,
    ),
]

# The control of a required parameter is given a function that does nothing.
_DECORATORS = [
    of_effect(
        "compensable.undo", provider.undo, "tool:a, hold:refused", leaves(), given={"compensable.undo": lambda _: None}
    ),
    of_effect(
        "compensable.undo_success",
        lambda call: call.undo_result == "Cancelled",
        "tool:a, hold:refused",
        is_undone_and_ends(SagaState.COMPENSATED),
        given={"compensable.undo": provider.undo_with_answer},
    ),
    of_effect(
        "compensable.undo_success",
        lambda call: call.undo_result == "Refunded",
        "tool:a, hold:refused",
        is_undone_and_ends(SagaState.NEEDS_ATTENTION),
        given={"compensable.undo": provider.undo_with_answer},
    ),
    of_effect("compensable.probe", provider.probe, "tool:lost, hold:refused", leaves()),
    of_effect("compensable.undoable", provider.has_not_shipped, "tool:a, hold:ship, hold:refused", leaves("a", "ship")),
    of_restorable(
        "restorable.undoable", provider.has_not_shipped, "tool:a, hold:ship, hold:refused", leaves("a", "ship")
    ),
    of_effect(
        "compensable.probe_by", "key", "tool:a", is_not_probed, given={"compensable.probe": provider.probe} | BELIEVED
    ),
    of_irreversible("irreversible.probe", provider.probe, "tool:lost", lambda trial: trial.account.probes > 0),
    of_irreversible(
        "irreversible.probe_by", "key", "tool:a", is_not_probed, given={"irreversible.probe": provider.probe} | BELIEVED
    ),
    of_restorable(
        "restorable.read",
        provider.read,
        "tool:a, hold:refused",
        restores(),
        given={"restorable.read": lambda _: None},
    ),
    of_restorable(
        "restorable.write",
        provider.write,
        "tool:a, hold:refused",
        restores(),
        given={"restorable.write": lambda _: None},
    ),
    of_restorable(
        "restorable.delete",
        provider.delete,
        "hold:delete, tool:a, hold:refused",
        lambda trial: "a" in trial.account.calls and trial.account.row is None,
    ),
    of_restorable("restorable.sets", lambda _: None, "tool:delete, hold:refused", restores()),
    of_restorable(
        "restorable.sets", lambda call: {"what": call.args["what"]}, "tool:both, hold:refused", restores(note="new")
    ),
    of_restorable(
        "restorable.result",
        provider.result,
        "tool:lost",
        lambda trial: trial.account.probes > 0 and not trial.error,
    ),
    of_restorable("restorable.version", "etag", "tool:a, hold:refused", lambda trial: trial.account.versions == ["1"]),
]


def _shared(owner: str) -> list[Case]:
    """The cases of the options that ``wrap`` and ``transaction`` have in common."""
    return [
        of_effect(f"{owner}.rollback", "on_error", "tool:a, tool:refused", leaves("a")),
        # A turn has begun its saga, with the conversation's user and the outermost graph's policy.
        Case(f"{owner}.policy", Policy(tools=("hold",)), "hold:a, tool:b", calls("a"), raises=("in_served",)),
        of_effect(
            f"{owner}.principal",
            Principal(user="ada"),
            "tool:a, hold:refused",
            lambda trial: trial.account.undone_for == {"ada"},
            raises=SERVED,
        ),
    ]


_NOTICES: list[str] = []


def _write_notice(notice: CustomerNotice) -> str:
    _NOTICES.append(notice.model_dump_json())
    return "Storniert."


def _has_own_notice(trial: Trial) -> bool:
    return trial.account.undos == ["a"] and any(trial.id in notice for notice in _NOTICES)


_WRAP = [
    *_shared("wrap"),
    of_effect("wrap.notice", _write_notice, "tool:a, hold:refused", _has_own_notice, raises=(*IN_GRAPH, "in_block")),
    of_effect("wrap.undeclared", "refuse", "tool:a, undeclared:b", calls("a")),
    of_effect("wrap.reads", ["undecl*"], "tool:a, undeclared:b", leaves("a", "b"), given={"wrap.undeclared": "refuse"}),
    of_effect("wrap.progress", True, "tool:a", lambda trial: bool(trial.events), raises=SERVED),
    of_effect(
        "wrap.approvals",
        "text",
        confirmed("tool:a"),
        leaves("a"),
        given={"approval": "always"},
        has_threads=True,
        raises=SERVED,
    ),
    of_effect("wrap.check", lambda _state, _report: False, "tool:a", leaves(), raises=IN_GRAPH),
    of_effect("wrap.may_end_early", ["model"], "tool:cut", leaves("cut"), raises=IN_GRAPH),
    of_effect(
        "wrap.on_interrupt",
        "hold",
        confirmed("tool:a, undeclared:asking"),
        leaves("a", "asking"),
        has_threads=True,
        raises=IN_GRAPH,
    ),
    of_effect(
        "wrap.on_interrupt",
        {"tools": "commit"},
        confirmed("tool:a, undeclared:asking, hold:b, hold:refused"),
        leaves("a", "asking"),
        given={"wrap.on_interrupt": "hold"},
        has_threads=True,
        raises=(*IN_GRAPH, "served"),
    ),
    of_effect("wrap.on_fork", "undo", edited, leaves("first", "b"), has_threads=True, raises=(*IN_GRAPH, "served")),
    of_effect("wrap.keep_open", MOMENT, "tool:a", is_undone_later, has_threads=True, raises=(*IN_GRAPH, "in_block")),
    of_effect(
        "wrap.on_rollback",
        "return",
        "tool:a, hold:refused",
        lambda trial: trial.account.undos == ["a"] and not trial.error,
        raises=(*IN_GRAPH, "in_block"),
        no_subject={"served": "a turn always returns its rollback"},
    ),
]

_TRANSACTION = [
    *_shared("transaction"),
    of_effect("transaction.notice", _write_notice, "tool:a, hold:refused", _has_own_notice, raises=INNER_BLOCK),
    of_effect(
        "transaction.keep_open", MOMENT, "tool:a", is_undone_later, has_threads=True, raises=(*INNER_BLOCK, "block")
    ),
    of_effect("transaction.idempotency_key", "order-", twice, calls("a"), raises=INNER_BLOCK),
]

CASES = [*_EXECUTION, *_GUARANTEES, *_TRUST, *_MONITORING, *_COST, *_KEYWORDS, *_DECORATORS, *_WRAP, *_TRANSACTION]
