"""The input and output of ``countermand chat``: the prompt, live steps, approvals and Ctrl-C."""

import asyncio
import readline  # noqa: F401 # pyright: ignore[reportUnusedImport] - enables line editing in input()
import sys
from collections.abc import Iterable, Iterator
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path

from pydantic import ValidationError
from rich.console import Console
from temporalio.service import RPCError

from countermand.agents.context.attachments import Attachment
from countermand.agents.conversation.client import (
    Chat,
    SessionBusy,
    SessionClosed,
    ToolNotServed,
    TurnLost,
)
from countermand.agents.conversation.state import MAX_TEXT, Say, TurnTicket
from countermand.agents.packs import Simulator, SimulatorState, pack_of
from countermand.agents.turn.messages import TurnResult, describe_later_outcome
from countermand.cli.commands.chat.display import (
    NOTHING_DONE,
    LiveSteps,
    ask,
    describe,
    how_to_grant,
    show_answer,
    show_plan,
)
from countermand.cli.commands.revoke import ask_to_undo, run_job, show_revocation
from countermand.cli.options.sagas import local_user
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    HINT_AFTER,
    NEEDS_ATTENTION,
    NO_EFFECT,
    OPEN,
    CommandError,
    exit_code_of,
    one_line,
    print_json,
    stderr,
    stdout,
    with_hint,
    worst,
)
from countermand.cli.terminal.interruption import run_in
from countermand.cli.terminal.streams import OutputBroken, check_text
from countermand.runtime.client import load_approver
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import (
    ApprovalRequest,
    PendingStep,
    ResidualStatus,
    SagaReport,
    SagaState,
    undid_nothing,
)
from countermand.saga.policy.approvals import NotApprovable, decide_approval
from countermand.saga.policy.calls import Verdict
from countermand.saga.recovery.residuals import latest_report
from countermand.saga.recovery.sagas import read_report
from countermand.saga.revocation.client import Revocation, preview_revoke, stop_revoke
from countermand.saga.revocation.selection import Selection
from countermand.settings import Settings

_KEYS = "Ctrl-C stops and undoes the current turn; /undo takes back the last order; Ctrl-D exits."

_STOPPING = "Stopping this turn and undoing its steps … (press Ctrl-C again to exit; the undo continues)"

_MASKED = "A card number or an API key was removed from your message. It is not stored or sent to a model."


class Terminal:
    """Input and output of a conversation, at a terminal or in a pipe."""

    def __init__(
        self,
        runner: asyncio.Runner,
        talk: Chat,
        simulator: Simulator | None,
        *,
        settings: Settings,
        yes: bool,
        as_json: bool,
        dry_run: bool,
    ) -> None:
        self._runner = runner
        self._settings = settings
        self._talk = talk
        self._simulator = simulator
        self._console = stderr()
        self._yes = yes
        self._as_json = as_json
        self._dry_run = dry_run
        self._can_ask = sys.stdin.isatty() and not as_json
        self._stopped = False
        self._rolling_back: list[SagaReport] = []
        self._open: str | None = None
        self._ticket: TurnTicket | None = None
        self._announced: set[str] = set()
        self._attachments: tuple[Attachment, ...] = ()

    def attach(self, file: Path) -> None:
        """Store a file, to be sent with the next message."""
        self._attachments += (run_in(self._runner, self._talk.attach(file.name, file.read_bytes())),)

    def finish_from(self, turn: int) -> None:
        """Show the turns that an earlier command has left, up to their ends."""
        self._console.print(f"An earlier command has left turn {turn} unfinished. It continues now.", style="yellow")
        for ticket in run_in(self._runner, self._talk.tickets_from(turn)):
            self._show(self._run_turn(ticket))

    def say_all(self, messages: Iterable[str]) -> int:
        """Send the messages one after another until Ctrl-C; returns the exit code of the worst turn."""
        codes: list[int] = []
        for text in messages:
            codes.append(self._handle(text))
            if self._stopped:
                return interruption.exit_code()
        return _worst_turn(codes)

    def converse(self, options: str) -> int:
        """Send each line of input until it ends. Ctrl-C stops a turn, not the conversation."""
        if not sys.stdin.isatty():
            return self.say_all(_input_lines())
        for example in pack_of(self._talk.client).examples[:1]:
            self._console.print(f"Say what you need, for example:\n  {example}", style="dim", soft_wrap=True)
        if self._simulator:
            with suppress(CountermandError):
                show_hint(run_in(self._runner, self._simulator.read()), self._console)
        self._console.print(_KEYS, style="dim")
        for text in _input_lines():
            code = self._handle(text)
            if self._stopped and interruption.exit_requested():
                return interruption.exit_code()
            if self._simulator and code not in {NO_EFFECT, ERROR}:
                with suppress(CountermandError):
                    show_held(run_in(self._runner, self._simulator.read()), self._console)
        self._console.print(f"\nContinue with: countermand chat{options} --session {self._talk.session}", style="dim")
        # The user has seen how each turn ended.
        return COMMITTED

    def _show_residuals(self, saga: SagaReport) -> None:
        if saga.state is SagaState.COMPENSATING:
            self._rolling_back.append(saga)
            follow = f"countermand saga show {saga.id}"
            self._console.print(f"The rollback continues whenever a worker runs: {follow}", soft_wrap=True)
        for residual in saga.residuals:
            resolve = f"countermand saga resolve {saga.id} {residual.step_no}"
            if residual.status is ResidualStatus.FAILED:
                self._console.print(
                    f"An operator can undo step {residual.step_no} again: {resolve} --retry", soft_wrap=True
                )
            elif residual.status in {ResidualStatus.IN_DOUBT, ResidualStatus.IN_EFFECT}:
                self._console.print(
                    f"Check step {residual.step_no} at its provider. If its effect is gone: {resolve} --done-by-hand; "
                    "to keep it: --give-up. Both need a --reason.",
                    soft_wrap=True,
                )

    def _show_settlements(self) -> None:
        """Say how the rollbacks of earlier turns have ended."""
        kept = run_in(self._runner, read_report(self._talk.client, self._open)) if self._open else None
        if kept is not None and kept.state is not SagaState.OPEN and not self._as_json:
            stdout().print(describe_later_outcome(kept), soft_wrap=True)
            self._show_residuals(kept)
        for earlier in [*self._rolling_back]:
            saga = run_in(self._runner, latest_report(self._talk.client, earlier))
            if saga.state is not SagaState.COMPENSATING:
                self._rolling_back.remove(earlier)
                stdout().print(describe_later_outcome(saga), soft_wrap=True)
                self._show_residuals(saga)

    def _handle(self, text: str) -> int:
        if text.strip() == "/undo":
            return self._undo()
        if self._simulator is None or not is_command(text):
            return self._turn(text)
        try:
            run_in(self._runner, run_command(text, self._simulator, self._console))
        except CountermandError as error:
            return self._fail(str(error))
        return NO_EFFECT

    def _undo(self) -> int:
        """Preview the undo of the conversation's last committed turn, and run it if the next line confirms it."""
        client = self._talk.client
        actor = f"operator:{local_user()}"
        selection = Selection(thread=self._talk.session, tenant=self._talk.tenant, last=True)
        try:
            found = run_in(self._runner, preview_revoke(client, selection, actor=actor))
            self._show_revocation(found)
            if not found.to_undo:
                return NO_EFFECT
            if found.four_eyes:
                self._console.print(f"They can run: countermand saga revoke --job {found.id}", soft_wrap=True)
                return NO_EFFECT
            if self._dry_run or not (self._yes or ask_to_undo(found)):
                run_in(self._runner, stop_revoke(client, found.id))
                return NO_EFFECT
            found = run_in(self._runner, run_job(client, found.id, actor=actor, reason="taken back with /undo"))
        except CountermandError as error:
            return self._fail(str(error))
        self._show_revocation(found)
        return COMMITTED if all(saga.is_fine for saga in found.sagas) else NEEDS_ATTENTION

    def _show_revocation(self, found: Revocation) -> None:
        if self._as_json:
            print_json({"revocation": found.model_dump(mode="json")})
        else:
            run_in(self._runner, show_revocation(self._talk.client, found, stdout()))

    def _turn(self, text: str) -> int:
        self._show_settlements()
        files, self._attachments = self._attachments, ()
        try:
            say = Say(text=text, attachments=files, confirmed=self._yes, by=local_user())
            if say.text != text:
                self._console.print(_MASKED, style="yellow", soft_wrap=True)
            result = (
                run_in(self._runner, self._talk.plan(say.text, by=say.by, attachments=files))
                if self._dry_run
                else self._run_turn(say)
            )
        except ValidationError:
            return self._fail(f"a message must have 1 to {MAX_TEXT:,} characters")
        except (SessionBusy, SessionClosed, ToolNotServed, TurnLost) as error:
            return self._fail(str(error))
        except RPCError as error:
            return self._fail(f"Temporal: {error.message}")
        return self._show(result)

    def _show(self, result: TurnResult) -> int:
        """Print a turn's result, and return its exit code."""
        if self._as_json:
            fields = result.model_dump(mode="json", exclude={"messages", "session_state", "no_effect"})
            text = NOTHING_DONE if result.plan else result.text
            print_json({"text": text, "ending": result.ending, **fields})
        elif self._dry_run:
            show_plan(stdout(), result)
        else:
            self._show_refused(result.verdicts)
            show_answer(stdout(), result.text)
            self._show_cause(result)
            self._show_residuals(result.saga)
        self._open = result.saga.id if result.open_until else None
        return OPEN if self._open else exit_code_of(result.saga.state if self._dry_run else result.ending)

    def _run_turn(self, say: Say | TurnTicket) -> TurnResult:
        self._ticket = None
        result = run_in(self._runner, self._answer(say))
        while isinstance(result, ApprovalRequest):
            granted, reason = ask(self._console, result)
            run_in(self._runner, self._decide(result, granted=granted, reason=reason))
            result = run_in(self._runner, self._answer(say))
        return result

    def _show_refused(self, verdicts: Iterable[Verdict]) -> None:
        """Show the calls that the guard refused, which are not steps of the saga."""
        for verdict in verdicts:
            if verdict.verdict == "refused":
                reason = verdict.reason.removeprefix("not run: ")
                self._console.print(f"{verdict.tool} was refused: {one_line(reason)}", style="yellow", soft_wrap=True)

    def _show_cause(self, result: TurnResult) -> None:
        """Show why a turn did not commit, if its answer does not say it. Whoever runs a command is an operator."""
        cause = result.saga.cause
        if cause is None:
            return
        is_withheld = cause.for_customer(result.saga.id) != cause
        has_shown_refusal = any(verdict.verdict == "refused" for verdict in result.verdicts)
        # If nothing had to be undone, the answer is the graph's own, and not a report of the rollback.
        if is_withheld or (undid_nothing(result.saga) and not has_shown_refusal):
            self._console.print(f"cause: {one_line(cause.explanation)}", style="yellow", soft_wrap=True)

    def _fail(self, message: str) -> int:
        self._console.print(f"error: {one_line(message)}", style="red", soft_wrap=True)
        return ERROR

    async def _answer(self, say: Say | TurnTicket) -> TurnResult | ApprovalRequest:
        """The turn's result, or a call that needs the user's approval; call it again to resume the same turn."""
        self._stopped = False
        # Ctrl-C never interrupts the sending of a message: its turn is started, then stopped.
        saying = asyncio.create_task(self._say(say))
        with LiveSteps(self._console, quiet=self._as_json) as live:
            try:
                return await self._watch(await asyncio.shield(saying), live)
            except asyncio.CancelledError:
                if (task := asyncio.current_task()) is not None:
                    task.uncancel()
                self._stopped = True
                with suppress(OutputBroken):  # stop the turn even if the terminal is closed
                    self._console.print(_STOPPING, style="yellow", soft_wrap=True)
                stopping = asyncio.create_task(self._stop(saying))
                try:
                    ticket = await asyncio.shield(stopping)
                except asyncio.CancelledError:
                    # A second signal: exit, but only after the turn has received the cancel.
                    await stopping
                    raise
                if ticket is None:
                    raise
                return await self._watch(ticket, live)

    async def _stop(self, saying: asyncio.Task[TurnTicket]) -> TurnTicket | None:
        """Stop the turn; None if no worker has received the message, so that there is no turn."""
        await asyncio.wait({saying}, timeout=HINT_AFTER)
        if not saying.done():
            saying.cancel()
            await asyncio.gather(saying, return_exceptions=True)
            self._console.print("No worker received the message. One that starts now may still do so.", style="yellow")
            return None
        ticket = await saying
        await self._talk.cancel(ticket, "the user stopped it")
        return ticket

    async def _say(self, say: Say | TurnTicket) -> TurnTicket:
        if isinstance(say, TurnTicket):
            return say
        hint = f"No worker has responded on task queue {self._talk.task_queue} yet. Is one running?"
        # After an approval it is not sent again: a turn that was rolled back meanwhile would run a second time.
        self._ticket = self._ticket or await with_hint(self._console, hint, self._talk.say(say))
        return self._ticket

    async def _watch(self, ticket: TurnTicket, live: LiveSteps) -> TurnResult | ApprovalRequest:
        async with aclosing(self._talk.watch(ticket)) as watched:
            async for update in watched:
                if isinstance(update, str):
                    live.say(update)
                    continue
                live.show(update)
                for pending in update.pending:
                    self._announce_pending(pending)
                for request in update.approvals:
                    if request.id not in self._announced:
                        self._announced.add(request.id)
                        if self._can_ask and request.requester is None:
                            return request
                        self._announce(request)
        return await self._talk.result(ticket)

    def _announce_pending(self, pending: PendingStep) -> None:
        if (shown := f"{pending.key} {pending}") not in self._announced:
            self._announced.add(shown)
            if self._as_json:
                print_json({"pending": pending.model_dump(mode="json")})
            else:
                self._console.print(one_line(str(pending)), style="yellow", soft_wrap=True)

    def _announce(self, request: ApprovalRequest) -> None:
        """Report a waiting call without a prompt. The turn continues after a decision from elsewhere."""
        if self._as_json:
            print_json({"approval": request.model_dump(mode="json")})
            return
        describe(self._console, request)
        self._console.print(f"  to approve: {how_to_grant(request)}", soft_wrap=True)

    async def _decide(self, request: ApprovalRequest, *, granted: bool, reason: str) -> None:
        try:
            await decide_approval(
                self._talk.client,
                request.id,
                granted=granted,
                reason=reason,
                by=local_user(),
                digest=request.digest,
                signer=load_approver(self._settings),
            )
        except NotApprovable as error:
            self._console.print(str(error), style="yellow")


def _worst_turn(codes: list[int]) -> int:
    """The exit code of the worst turn. Turns without effect count only if no turn had one."""
    # A later turn has ended a saga that was open; if that turn had no effect, the saga was undone.
    codes = [code for code in codes[:-1] if code != OPEN] + codes[-1:]
    return worst([code for code in codes if code != NO_EFFECT] or codes)


def _input_lines() -> Iterator[str]:
    """The lines of standard input. At a prompt, Ctrl-C discards the current line."""
    prompt = "you> " if sys.stdin.isatty() else ""
    for number in count(1):
        if prompt:
            stdout().print()  # separates the turns
        try:
            line = interruption.read_input(prompt)
        except EOFError:
            return
        except KeyboardInterrupt:
            if not prompt or interruption.exit_requested():
                raise
            continue
        except OSError as error:
            raise CommandError(f"standard input: {error.strerror}") from error
        check_text(line, f"standard input, line {number}")
        if line.strip():
            yield line


# The commands at the prompt of ``chat`` that control simulated providers.


def is_command(text: str) -> bool:
    """Whether a line is for the terminal, not for the agents."""
    return text.startswith("/")


async def run_command(text: str, simulator: Simulator, console: Console) -> None:
    """Run ``/fault``, ``/fault NAME`` or ``/fault off``, and show the state. Raises ``CountermandError``."""
    match text.split():
        case ["/fault", "off"]:
            for fault in (await simulator.read()).faults:
                await simulator.switch(fault.name, on=False)
        case ["/fault", name]:
            await simulator.switch(name, on=True)
        case ["/fault" | "/help"]:
            pass
        case _:
            raise CountermandError(f"unknown command {text[:40]!r}: use /undo, /fault, /fault NAME or /fault off")
    state = await simulator.read()
    for fault in state.faults:
        line = f"{'on ' if fault.on else '   '} /fault {fault.name:<5} {fault.label}. {fault.consequence}"
        console.print(line, style="yellow" if fault.on else "dim", soft_wrap=True)
    show_held(state, console)


def show_hint(state: SimulatorState, console: Console) -> None:
    """Invite the user to try the first fault."""
    for fault in state.faults[:1]:
        invitation = f"To see a rollback, type /fault {fault.name} before you confirm."
        console.print(
            f"{invitation} /fault lists all faults, and what the providers hold.", style="dim", soft_wrap=True
        )


def show_held(state: SimulatorState, console: Console) -> None:
    """Show what the providers hold, and which faults are still on."""
    held = ", ".join(f"{kind} {amount}" for kind, amount in state.held.items() if amount)
    faults = ", ".join(fault.name for fault in state.faults if fault.on)
    reminder = f" Faults on: {faults} (/fault off ends them)." if faults else ""
    console.print(f"The providers hold: {held or 'nothing'}.{reminder}", style="dim", soft_wrap=True)
