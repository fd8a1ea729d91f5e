"""Whether a workflow's history is a path of the model.

The history shows what the workflow did and which answers it got, but not every decision in between. So this follows all
states that the workflow may be in, by the functions that the model uses too. If an event leaves none, the executor did
what the model does not allow.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from tests.protocol import executor
from tests.protocol.rules import ALL_RULES
from tests.protocol.state import IN_ORDER, SENT, Call, Ledger, Run, RunState, Tool

_ENDED = frozenset({"committed", "compensated", "needs attention", "held"})


class NotAPath(Exception):
    """The workflow did what the model does not allow; the message says what, and what the model expects."""


class Trace:
    """Follows one workflow, event by event. Steps are numbered from 0.

    Args:
        run: The workflow as it begins.
        tools: What its steps call.
        unsent: Steps whose call left no event, because the saga stopped it in the workflow task that began it.
    """

    def __init__(self, run: Run, tools: Sequence[Tool], unsent: Collection[int] = ()) -> None:
        self._tools = tuple(tools)
        self._unsent = unsent
        self._runs = {run}
        self._earlier: Ledger = ()

    def called(self, no: int) -> None:
        """The workflow made a step's call."""

        def after(run: Run) -> Iterator[Run]:
            if executor.may_call(run, self._tools, no, ALL_RULES):
                yield executor.change(run, no, call="sent")

        self._follow(f"step {no + 1} is called", self._settled(), after)

    def answered(self, no: int, outcome: Call) -> None:
        """A call ended. If nobody knows how, its probe may still find out, or the workflow had stopped it."""

        def after(run: Run) -> Iterator[Run]:
            if run.steps[no].call in SENT:
                yield executor.answered(run, self._tools, no, outcome)
                if outcome == "refused":
                    # A concurrent step failed, and the workflow stopped this call before it read the answer.
                    yield executor.change(run, no, call="unknown")
            if outcome == "unknown":
                yield run

        self._follow(f"the call of step {no + 1} ends", self._runs, after)

    def probed(self, no: int, *, landed: bool) -> None:
        """A probe found out whether a call landed. The workflow may still treat the outcome as unknown."""

        def after(run: Run) -> Iterator[Run]:
            yield run
            if run.steps[no].call in {*SENT, "unknown"}:
                yield executor.change(run, no, call="done" if landed else "refused")

        self._follow(f"step {no + 1} is probed", self._runs, after)

    def undoes(self, no: int) -> None:
        """The workflow began to undo a step."""

        def after(run: Run) -> Iterator[Run]:
            if run.steps[no].undo == "alone":
                yield run
            elif executor.may_undo(run, no, ALL_RULES):
                yield executor.change(run, no, undo="sent")

        self._follow(f"step {no + 1} is undone", self._decided(), after)

    def undone(self, no: int, *, success: bool, independent: Collection[int] = (), blind: Collection[int] = ()) -> None:
        """An undo ended. Steps with ``independent`` undos wait for none; nor do ``blind`` ones that are in doubt."""

        def after(run: Run) -> Iterator[Run]:
            if run.steps[no].undo in SENT:
                unordered = {*independent, *(other for other in blind if run.steps[other].call == "unknown")}
                yield executor.undone(run, no, success=success, rules=ALL_RULES, unordered=unordered)

        self._follow(f"the undo of step {no + 1} ends", self._runs, after)

    def undo_pending(self, no: int, *, independent: Collection[int], blind: Collection[int]) -> None:
        """An undo has not finished. A saga that continues checks it again; a rollback hands it over."""
        checked_again = {
            executor.change(run, no, undo="due") if run.steps[no].undo == "sent" else run
            for run in self._runs
            if run.state != "compensating"
        }
        self.undone(no, success=False, independent=independent, blind=blind)
        self._runs |= checked_again

    def undo_unconfirmed(self, no: int, *, independent: Collection[int], blind: Collection[int]) -> None:
        """An undo by values awaits its probe. A rollback hands it over, unless it watches the step for late calls."""
        before = self._runs
        self.undone(no, success=False, independent=independent, blind=blind)
        handed_over = {run for run in self._runs if run.state == "compensating"}
        self._runs = before
        self.undone(no, success=True, independent=independent, blind=blind)
        self._runs |= handed_over

    def cancelled(self) -> None:
        """The workflow was cancelled."""
        self._runs = {run._replace(cancelled=True) for run in self._runs}

    def read_earlier(self, steps: Ledger) -> None:
        """The workflow read what its earlier runs did."""
        self._earlier = steps

    def entered(self, state: RunState) -> None:
        """The workflow published its state."""
        self._follow(f"the saga is {state}", self._decided(), lambda run: [run] if run.state == state else [])

    def closed(self) -> None:
        """The workflow ended."""

        def after(run: Run) -> Iterator[Run]:
            if run.state in _ENDED or not any(step.call for step in run.steps):
                yield run

        self._follow("the workflow ends", self._decided(), after)

    def _follow(self, event: str, before: Iterable[Run], after: Callable[[Run], Iterable[Run]]) -> None:
        runs = {following for run in before for following in after(run)}
        if not runs:
            possible = " or ".join(sorted({_describe(run) for run in self._runs}))
            raise NotAPath(f"{event}; in the model, the saga is {possible}")
        self._runs = runs

    def _settled(self) -> set[Run]:
        """The states after rollbacks that have nothing left to undo."""
        return {
            executor.closed(run)
            if run.state == "compensating" and not any(step.undo in IN_ORDER for step in run.steps)
            else run
            for run in self._runs
        }

    def _decided(self) -> set[Run]:
        """The states after any decision that leaves no event."""
        settled = self._settled()
        return self._runs | settled | {following for run in settled for following in self._decisions(run)}

    def _decisions(self, run: Run) -> Iterator[Run]:
        tools = self._tools
        if run.state not in {"open", "failed"}:
            return
        if executor.may_commit(run, tools, ALL_RULES):
            yield run._replace(state="committed")
        for no in self._unsent:
            run = executor.change(run, no, call="unknown")
        if any(tool == "irreversible" and step.call in SENT for tool, step in zip(tools, run.steps, strict=True)):
            # It is left to finish.
            return
        stopped = executor.stopped(run)
        whole = executor.with_orphans(stopped, self._earlier) if self._earlier else stopped
        yield executor.roll_back(whole, tools, ALL_RULES, orphans=whole != stopped)
        # After the pivot, a failed step needs attention too.
        yield (held := executor.roll_back(whole, tools, ALL_RULES, orphans=True))
        if ("irreversible", "done") not in zip(tools, (step.call for step in whole.steps), strict=True):
            # A pivot that can't be probed now is handed over, with all undos.
            yield held._replace(state="compensating")


def _describe(run: Run) -> str:
    state = "cancelled" if run.cancelled and run.state == "open" else run.state
    undoing = next(
        (f", and step {no} is being undone" for no, step in enumerate(run.steps, 1) if step.undo in SENT), ""
    )
    due = (f" and undoes step {no + 1} next" for no in range(len(run.steps)) if executor.may_undo(run, no, ALL_RULES))
    return state + (undoing or next(due, ""))
