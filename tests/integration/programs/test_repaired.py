"""The smallest case of each fault that a generator has found. Unlike a seed, a case outlasts changes of the grammar."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from countermand import Countermand
from tests.integration.programs.case import (
    PROVIDER,
    Case,
    Chat,
    Fault,
    Kind,
    Listener,
    Message,
    Option,
    Part,
    Tool,
    Trouble,
    User,
)
from tests.integration.programs.judge import Outcome, Verdict, judge
from tests.integration.programs.shrink import shrink


def maker_of(kind: Kind) -> Callable[..., Part]:
    def make(part_id: int, *given: Part | Option) -> Part:
        body = tuple(each for each in given if isinstance(each, Part))
        return Part(kind, part_id, body, frozenset(each for each in given if isinstance(each, Option)))

    return make


graph = maker_of(Kind.GRAPH)
node = maker_of(Kind.NODE)
entrypoint = maker_of(Kind.ENTRYPOINT)
task = maker_of(Kind.TASK)
gather = maker_of(Kind.GATHER)
fallback = maker_of(Kind.FALLBACK)
ask = maker_of(Kind.ASK)
agent = maker_of(Kind.AGENT)
turn = maker_of(Kind.TURN)
delegate = maker_of(Kind.DELEGATE)


def call(part_id: int, tool: Tool = "hold") -> Part:
    return Part(Kind.CALL, part_id, tool=tool, item=f"item{part_id}")


def card_per_task(part_id: int) -> Part:
    return replace(call(part_id, "charge"), options=frozenset({Option.TASK_PER_CARD}))


def twice(part_id: int, stage: Part) -> Part:
    return Part(Kind.SEND, part_id, (stage,), frozenset({Option.IDENTICAL}), times=2)


def error(site: str, visit: int = 1) -> tuple[Fault]:
    return (Fault(Trouble.ERROR, site, visit),)


ASYNC = User(is_async=True)
FORGETFUL_TEAM = agent(4, Option.HANDOFF, Option.FORGETS, turn(5, call(6)))
DROPPING_TEAM = agent(5, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(6, call(7, "mail")))

COMMITTED = {
    "an e-mail waits for a call whose tool a reviewer has changed": Case(
        agent(1, Option.REVIEW, Option.EDITS_TOOL, turn(2, call(3, "mail"), call(4)))
    ),
    **{
        f"a middleware retries a call after its reviewer {edit}": Case(
            agent(1, Option.RETRY, Option.REVIEW, edit, turn(2, call(3))), faults=error("after 3")
        )
        for edit in (Option.EDITS_ITEM, Option.EDITS_TOOL)
    },
    **{
        f"a handoff drops the result of a call after its reviewer {edit}": Case(
            agent(1, Option.HANDOFF, Option.MIXED, Option.UNLISTED, Option.REVIEW, edit, turn(2, call(3)))
        )
        for edit in (Option.EDITS_ITEM, Option.EDITS_TOOL)
    },
    "a turn ends at a breakpoint after a call with a changed tool was refused and corrected": Case(
        agent(1, Option.HANDOFF, Option.MIXED, Option.UNLISTED, Option.REVIEW, Option.EDITS_TOOL, turn(2, call(3))),
        faults=(Fault(Trouble.REFUSAL, PROVIDER, visit=2),),
        chat=Chat(Listener.BREAKPOINT, (Message("n"), Message("n"))),
    ),
    "a model corrects its first call, and its process crashes": Case(
        agent(1, turn(2, call(3)), turn(4, call(5)), turn(6, call(7))),
        User(durability="sync"),
        (Fault(Trouble.REFUSAL, PROVIDER), Fault(Trouble.CRASH, "before 6")),
    ),
    **{
        f"a booking is in the message of a handoff: {kind}": Case(
            agent(1, Option.HANDOFF, Option.MIXED, kind, turn(2, call(3)), turn(4, call(5, "pay")))
        )
        for kind in (Option.HANDOFF, Option.OWN_HANDOFF, Option.UNLISTED)
    },
    "a process crashes after a handoff has dropped a result": Case(
        agent(1, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(2, call(3))),
        User(durability="sync"),
        (Fault(Trouble.CRASH, "before 2", visit=2),),
    ),
    "a call fails next to a handoff": Case(
        entrypoint(1, Option.RETRY, agent(2, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(3, call(4)))),
        faults=error("after 4"),
    ),
    "a team is retried after a handoff was rejected": Case(
        graph(1, graph(2, node(3, agent(4, Option.HANDOFF, Option.MIXED, Option.WITH_RETRY, turn(5, call(6)))))),
        faults=error("after 6"),
    ),
    **{
        f"a forgetful team has one call refused twice, and then {what}": Case(
            agent(1, Option.HANDOFF, Option.FORGETS, turn(2, call(3)), turn(4, replace(call(5), item=item))),
            faults=(Fault(Trouble.REFUSAL, PROVIDER), Fault(Trouble.REFUSAL, PROVIDER, visit=2)),
        )
        for what, item in {"makes it": "item3", "replaces it": "item5"}.items()
    },
    "a forgetful team in a loop runs again": Case(
        entrypoint(1, Option.RETRY, graph(2, Option.OWN_THREAD, Part(Kind.LOOP, 3, (FORGETFUL_TEAM,), times=2))),
        faults=error("after 2"),
    ),
    "a team that has returned starts again, and its agent continues at the handoff": Case(
        entrypoint(1, agent(2, Option.HANDOFF, Option.REVIEW, turn(3, call(4))), ask(5)), User(durability="exit")
    ),
    "a resumed node goes back to the first attempt of a forgetful team": Case(
        entrypoint(
            1, Option.RETRY, agent(2, Option.HANDOFF, Option.FORGETS, turn(3, call(4)), turn(5, call(6, "pay")))
        ),
        faults=error("before 4", visit=2),
    ),
    "a process crashes after a handoff has dropped the result of a stopped saga": Case(
        agent(1, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(2, call(3, "mail"))),
        User(durability="sync"),
        (*error("after 3"), Fault(Trouble.CRASH, "before 2", visit=2)),
    ),
    "a router fails after the pivot": Case(
        graph(1, node(2, Option.ROUTER, call(3, "mail")), node(4, call(5))), faults=error("router 2")
    ),
    "a second reviewer disagrees": Case(graph(1, node(2, ask(3), call(4))), User(second_reviewer="the opposite")),
    "a regenerated run asks its question again": Case(
        graph(1, node(2, ask(3)), node(4, call(5))), User(sequel="replay")
    ),
    "a regenerated run stops at a breakpoint before its first task": Case(
        graph(1, node(2, Option.BREAKPOINT, call(3))), User(sequel="replay")
    ),
    "a fork pauses in its first superstep": Case(
        entrypoint(1, graph(2, node(3, call(4), call(5, "mail")))), User(sequel="replay", on_fork="undo")
    ),
    "a subagent that has returned continues again from its pause, with the stored result of a sibling": Case(
        entrypoint(
            1,
            agent(2, turn(3, call(4), delegate(5, call(6, "pay")))),
            graph(7, node(8, ask(9), replace(call(10), item="item4"))),
        ),
        User(durability="exit"),
    ),
    "a handler continues in place of a node that a breakpoint has stopped": Case(
        graph(1, graph(2, node(3, Option.HANDLER, graph(4, node(5, Option.BREAKPOINT, call(6, "mail")))))),
        faults=error("after 6"),
    ),
    "a node with a handler fails while its other task pauses": Case(
        graph(1, node(2, Option.HANDLER, gather(3, task(4, call(5, "book")), task(6, call(7, "pay"))))),
        faults=error("after 5"),
    ),
    "a fallback repeats two teams whose handoffs drop equal calls": Case(
        graph(1, node(2, fallback(3, Part(Kind.REPEAT, 4, (DROPPING_TEAM,), times=2))))
    ),
    "a handler tries each card in a task, and then pays with the first again": Case(
        graph(1, node(2, Option.HANDLER, Part(Kind.REPEAT, 3, (card_per_task(4),), times=2), ask(5))),
        faults=error("before 4", 2),
    ),
    "a resumed node that has tried each card in a task pays with the first again, and is retried": Case(
        graph(1, node(2, Option.RETRY, card_per_task(3), ask(4), replace(call(5, "charge"), item="item3"))),
        faults=error("after 5"),
    ),
    "an e-mail waits for a task that tries each card in a task": Case(
        graph(1, node(2, gather(3, task(4, card_per_task(5)), task(6, call(7, "mail")))))
    ),
    "a handoff drops the result of a tool that has fallen back on another card": Case(
        agent(1, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(2, delegate(3, call(4, "charge"))))
    ),
    "a retry runs a task within a task": Case(
        graph(1, node(2, Option.RETRY, task(3, task(4, call(5))))), faults=error("after 3")
    ),
    "a retried node asks between two subgraphs": Case(
        graph(1, node(2, Option.RETRY, graph(3, node(4, call(5))), ask(6), graph(7, node(8, call(9))))),
        faults=error("before 6"),
    ),
    "a retried node asks between two tasks": Case(
        entrypoint(1, Option.RETRY, task(2, call(3)), ask(4), task(5, call(6))), faults=error("before 4")
    ),
    "a loop of the user's catches a subgraph's error before a question": Case(
        graph(
            1,
            node(
                2, graph(3, Option.OWN_LOOP, node(4, call(5)), node(6, call(7))), ask(8), graph(9, node(10, call(11)))
            ),
        ),
        faults=error("after 7"),
    ),
    "a retried subagent needs an approval": Case(
        graph(1, node(2, Option.RETRY, agent(3, turn(4, call(5)), turn(6, call(7, "pay"))))), faults=error("before 6")
    ),
    "a resumed node is retried": Case(entrypoint(1, Option.RETRY, task(2, call(3)), ask(4)), faults=error("after 4")),
    "a loop has retried a graph with its own thread before an approval": Case(
        graph(1, node(2, graph(3, Option.OWN_LOOP, Option.OWN_THREAD, node(4, call(5, "book"))), call(6, "pay"))),
        faults=error("after 5"),
    ),
    "a retry pauses before it repeats a task's call": Case(
        entrypoint(1, Option.RETRY, task(2, ask(3), call(4)), ask(5)), faults=error("before 5")
    ),
    "a task finishes after the tool around it has failed": Case(
        agent(1, Option.RETRY, turn(2, delegate(3, gather(4, task(5, call(6), ask(7)), task(8, call(9)))))),
        faults=error("before 6"),
    ),
    "a handler is resumed in a subgraph that is not the first": Case(
        graph(1, node(2, fallback(3, call(4)), graph(5, node(6, Option.HANDLER, call(7, "mail"), call(8, "pay"))))),
        faults=error("after 7"),
    ),
    "a node runs again in place of its paused handler": Case(
        graph(
            1, graph(2, node(3, Option.HANDLER, graph(4, node(5, call(6))), agent(7, Option.REVIEW, turn(8, call(9)))))
        ),
        faults=error("after 9"),
    ),
    "two tasks of a delegate make the same call": Case(
        agent(1, turn(2, call(3), delegate(4, task(5, ask(6), call(3)), task(7, call(3)))))
    ),
    "a served node with a timeout invokes a graph, and then starts a task": Case(
        graph(1, node(2, Option.TIMEOUT, Option.RETRY, graph(3, node(4)), task(5, call(6)))),
        replace(ASYNC, is_served=True),
    ),
    "a served graph's handler asks": Case(
        graph(1, node(2, Option.HANDLER, ask(3), call(4))), User(is_served=True), error("before 3")
    ),
    "LangGraph rejects a resume": Case(graph(1, node(2, call(3), ask(4))), User(at_pause="rejected input")),
    "LangGraph rejects a resume while an approval in words is open": Case(
        graph(1, node(2, call(3, "pay"))), User(answers="bare", at_pause="rejected input", approvals="text")
    ),
    **{
        f"parallel tasks ask in words, {number}": Case(
            entrypoint(1, gather(2, task(3, task(4, call(5, "pay"))), task(6, call(7, "pay")))),
            replace(ASYNC, approvals="text"),
        )
        for number in range(2)
    },
    "a call answers after its node's timeout": Case(
        graph(1, node(2, Option.RETRY, Option.TIMEOUT, call(3))), ASYNC, (Fault(Trouble.STALL, PROVIDER),)
    ),
    "a retry pauses while the call of a node that has timed out still runs": Case(
        graph(1, node(2, Option.RETRY, Option.TIMEOUT, task(3, ask(4)), call(5))),
        ASYNC,
        (Fault(Trouble.STALL, PROVIDER),),
    ),
    "a process crashes after a paused task has finished": Case(
        entrypoint(1, call(2), task(3, ask(4))), faults=(Fault(Trouble.CRASH, "after 3"),)
    ),
    "a paused task is in the cache": Case(
        graph(1, twice(2, node(3, task(4, Option.CACHE, ask(5)), call(6)))), User(answers="one")
    ),
    "a finished subgraph starts again under a new name": Case(
        graph(1, node(2, graph(3, node(4, call(5))), ask(6))), User(durability="exit", at_pause="release", choice=1)
    ),
    **{
        f"a call of {tool} is parallel to a declined card": Case(
            entrypoint(1, gather(2, task(3, call(4, "charge")), task(5, call(6, tool)))), ASYNC
        )
        for tool in ("mail", "notify")
    },
    **{
        f"an e-mail is parallel to a call that needs an approval, {number}": Case(
            entrypoint(1, gather(2, task(3, call(4, "mail")), task(5, call(6, "pay")))), ASYNC
        )
        for number in range(4)
    },
}

COMPENSATED = {
    "a model's response is repeated, and one of its calls is then refused": Case(
        agent(1, Option.RETRY, turn(2, call(3), call(4))), faults=(*error("before 2"), Fault(Trouble.REFUSAL, PROVIDER))
    ),
    "a turn is rolled back while a tool asks the user": Case(
        agent(1, turn(2, call(3, "book")), turn(4, call(5))),
        faults=(Fault(Trouble.REFUSAL, PROVIDER, visit=2),),
        chat=Chat(Listener.TOOL, (Message("m"), Message("m"))),
    ),
    "a turn that has added no message is rolled back at its listener": Case(
        graph(1, node(2, Option.OTHER_HANDLER, call(3))),
        faults=error("after 3"),
        chat=Chat(Listener.NODE, (Message("m"), Message("m")), is_flat=True),
    ),
    "a release renames a paused node within a tool, and the agent then calls another tool": Case(
        agent(1, turn(2, delegate(3, graph(4, node(5, Option.BREAKPOINT, call(6))))), turn(7, call(8))),
        User(at_pause="release"),
    ),
    "a release renames a paused node in the subgraph of an error handler": Case(
        graph(1, node(2, Option.HANDLER, graph(3, node(4, call(5), ask(6), call(7))))),
        User(at_pause="release", choice=1),
        error("before 5"),
    ),
    "a release renames the node before which a subgraph has stopped": Case(
        graph(1, node(2, graph(3, node(4, Option.BREAKPOINT, call(5)))), node(6, call(7))),
        User(at_pause="release", choice=1),
    ),
    **{
        f"a call runs when {name} cancels": Case(graph(1, node(2, call(3))), user, (Fault(Trouble.CANCEL, PROVIDER),))
        for name, user in {"asyncio": ASYNC, "anyio": replace(ASYNC, cancels_by="anyio")}.items()
    },
}

NEEDS_ATTENTION = {
    "a turn is resumed after its queued call was refused": Case(
        entrypoint(1, call(2, "mail"), call(3, "notify")),
        faults=(Fault(Trouble.REFUSAL, PROVIDER, visit=2),),
        chat=Chat(Listener.ENTRYPOINT, (Message("m"),)),
    ),
    "a run that has skipped a renamed node after its pivot is resumed": Case(
        agent(1, turn(2, call(3, "mail")), turn(4, delegate(5, graph(6, node(7, Option.BREAKPOINT, call(8)))))),
        User(at_pause="release"),
    ),
}

EQUALS_PLAIN = {
    "a handoff drops the question of a parallel tool": Case(
        entrypoint(1, agent(2, Option.HANDOFF, Option.MIXED, Option.UNLISTED, turn(3, delegate(4, ask(5)))), call(6)),
        chat=Chat(Listener.ENTRYPOINT, (Message("m"), Message("n"))),
    ),
}

LANGGRAPH_FAILS = {
    "a handler hides that LangGraph gives an inner subgraph the next question's answer": Case(
        graph(
            1,
            node(
                2,
                Option.OTHER_HANDLER,
                task(3, call(4, "pay")),
                graph(5, node(6, graph(7, node(8, ask(9))), ask(10))),
            ),
        ),
        User(durability="exit", answers="bare", approvals="text"),
    ),
}

ENDINGS = {
    Outcome.LANGGRAPH_FAILS: LANGGRAPH_FAILS,
    Outcome.EQUALS_PLAIN: EQUALS_PLAIN,
    Outcome.COMMITTED: COMMITTED,
    Outcome.COMPENSATED: COMPENSATED,
    Outcome.NEEDS_ATTENTION: NEEDS_ATTENTION,
}


@pytest.mark.parametrize(("name", "outcome"), [(name, ending) for ending, cases in ENDINGS.items() for name in cases])
def test_a_repaired_case_ends_as_it_should(simulated: Countermand, name: str, outcome: Outcome) -> None:
    case = ENDINGS[outcome][name]

    verdict = judge(case, simulated)

    assert verdict.outcome is outcome, f"{case}\n\n{verdict}"


def test_a_case_is_shrunk_to_what_makes_it_fail() -> None:
    def fails_with_a_mail_in_a_task(case: Case) -> Verdict:
        places = case.program.walk()
        fails = any(part.tool == "mail" and above[-1].kind is Kind.TASK for part, above in places)
        return Verdict(Outcome.FALSE_REPORT if fails else Outcome.COMMITTED)

    program = graph(1, node(2, call(3)), twice(4, node(5, Option.RETRY, ask(6), task(7, call(8), call(9, "mail")))))
    case = Case(program, User(is_async=True, has_key=True), error("before 3"))

    smallest, _ = shrink(case, Verdict(Outcome.FALSE_REPORT), fails_with_a_mail_in_a_task)

    assert str(smallest) == "1: graph\n    5: node\n        7: task\n            9: mail('item9')\nuser: plain"


def test_a_late_copy_of_a_keyed_answer_or_message_answers_no_question(simulated: Countermand) -> None:
    """The last turn has no key and asks before its first step, so it has no saga when the copies arrive."""
    chat = Chat(Listener.NODE, (Message("m"), Message("m"), Message("m", resumes=False)), is_flat=True)
    case = Case(graph(1, node(2, ask(3), call(4))), User(answers="bare", repeats_answers="later"), chat=chat)

    verdict = judge(case, simulated)

    assert verdict.outcome is Outcome.EQUALS_PLAIN, verdict
