"""The input and output of ``countermand chat``: the prompt, live steps, approvals and Ctrl-C.

The prompt is read by synchronous code, and each exchange with Temporal is a coroutine that ``run_in`` runs to its end.
A turn that needs an approval therefore takes several runs: ``_answer`` watches the turn until a call waits, the user is
asked at the prompt, and ``_answer`` watches the same turn again.

Ctrl-C must not silently leave a turn running. During a turn it cancels the saga, and the rollback is shown. Only a
second Ctrl-C exits, and the rollback then continues without this command.
"""

import asyncio
import readline  # noqa: F401 # pyright: ignore[reportUnusedImport] - enables line editing in input()
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from itertools import count
from pathlib import Path

from pydantic import ValidationError
from rich.console import Console
from temporalio.service import RPCError

from countermand.agents.chat.attachments import file_block
from countermand.agents.chat.client import (
    ChatClient,
    SessionBusy,
    SessionClosed,
    ToolNotServed,
    TurnTerminated,
)
from countermand.agents.chat.session_state import MAX_TEXT, AcceptedTurn, SendMessageRequest
from countermand.agents.chat.store import conversations_of
from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.withdrawals import WithdrawnSaga, read_withdrawn_saga, roll_back_open_saga
from countermand.agents.notices import NoticeRequest, build_notice
from countermand.agents.plain_words import REFUSALS
from countermand.cli.commands.chat.display import (
    LiveStepDisplay,
    ask,
    describe,
    show_answer,
    show_lines,
    show_undo_preview,
    show_undo_result,
)
from countermand.cli.commands.revoke import run_job
from countermand.cli.options.sagas import how_to_grant, local_user
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import (
    COMMITTED,
    ERROR,
    HINT_AFTER,
    NEEDS_ATTENTION,
    NO_EFFECT,
    OPEN,
    CommandError,
    confirm,
    exit_code_of,
    one_line,
    print_json,
    remarks,
    stderr,
    stdout,
    with_hint,
    worst,
)
from countermand.cli.terminal.interruption import run_in
from countermand.cli.terminal.streams import OutputBroken, check_text
from countermand.saga.history.load import read_report
from countermand.saga.model.access import TenantScope
from countermand.saga.model.errors import AuditError, CountermandError, MessageRefused
from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.reports import (
    LASTING,
    ApprovalRequest,
    CauseKind,
    PendingStep,
    SagaReport,
    SagaState,
)
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal
from countermand.saga.policy.approvals import NotApprovable, decide_approval
from countermand.saga.policy.calls import PolicyVerdict
from countermand.saga.recovery.following import latest_report
from countermand.saga.revocation.client import RevocationReport, preview_revoke, stop_revoke
from countermand.saga.revocation.preview import SagaPreview
from countermand.saga.revocation.selection import NothingToRevoke, Selection
from countermand.settings import Settings
from countermand.tools.demo import Simulator, SimulatorState

_KEYS = "Ctrl-C stops and undoes the current turn; /undo takes back your last request; /quit or Ctrl-D exits."

_STOPPING = "Stopping this turn, and undoing what can be undone … (Ctrl-C again exits, and the undo continues)"

_NOTHING_TO_UNDO = "You have no order to undo in this conversation."


class ChatTerminal:
    """Input and output of a conversation, at a terminal or in a pipe.

    Args:
        runner: The event loop on which ``chat`` was connected.
        chat: The conversation.
        simulator: The simulated providers that ``/fault`` controls, if the tools have any.
        settings: Locate the key that signs approvals.
        user: For whom the agent acts. Approvals and revocations are recorded under the account at the prompt.
        yes: Every message is confirmed in advance.
        as_json: Print JSON, and never prompt for an approval.
    """

    def __init__(
        self,
        runner: asyncio.Runner,
        chat: ChatClient,
        simulator: Simulator | None,
        *,
        settings: Settings,
        user: str,
        yes: bool,
        as_json: bool,
    ) -> None:
        self._runner = runner
        self._settings = settings
        self._chat = chat
        self._simulator = simulator
        self._console = stderr()
        self._user = user
        self._yes = yes
        self._as_json = as_json
        self._can_ask = sys.stdin.isatty() and not as_json

        # For the next message.
        self._attachments: tuple[JsonObject, ...] = ()
        # About the current turn.
        self._was_interrupted = False
        # Sagas of earlier turns whose end is still to be reported.
        self._open_saga: str | None = None
        self._rolling_back: list[SagaReport] = []
        # Each update of a saga lists all its approvals and pending steps again, and each is to be shown once.
        self._announced: set[str] = set()

    def attach(self, file: Path) -> None:
        """Store a file, to be sent with the next message."""
        attachment = file_block(file.name, file.read_bytes())
        self._attachments = (*self._attachments, attachment)

    def finish_from(self, turn: int) -> None:
        """Watch the turns that an earlier command has left unfinished, from this number on, and show their results."""
        self._console.print(f"An earlier command has left turn {turn} unfinished. It continues now.", style="yellow")
        for accepted in run_in(self._runner, self._chat.tickets_from(turn)):
            self._show(self._run_turn(accepted))

    def say_all(self, messages: Iterable[str]) -> int:
        """Send the messages one after another until Ctrl-C; returns the exit code of the worst turn."""
        codes: list[int] = []
        for text in messages:
            codes.append(self._handle(text))
            if self._was_interrupted:
                return interruption.exit_code()
        return _worst_turn(codes)

    def converse(self, options: str) -> int:
        """Send each line of input until the input ends. Ctrl-C stops a turn, not the conversation.

        ``options`` is the part of the command line that the user has to repeat in order to continue later.
        """
        if not sys.stdin.isatty():
            return self.say_all(_input_lines())

        self._greet()
        for text in _input_lines():
            code = self._handle(text)
            if self._was_interrupted and interruption.exit_requested():
                return interruption.exit_code()
            may_have_changed_providers = code not in {NO_EFFECT, ERROR}
            if self._simulator and may_have_changed_providers:
                with suppress(CountermandError):
                    show_held(run_in(self._runner, self._simulator.read()), self._console)

        self._console.print(f"\nContinue with: countermand chat{options} --session {self._chat.session}", style="dim")
        # The user has seen how each turn ended.
        return COMMITTED

    def _greet(self) -> None:
        if self._simulator:
            example = self._simulator.examples[0]
            self._console.print(f"Say what you need, for example:\n  {example}", style="dim", soft_wrap=True)
            # This is only a hint, so the chat begins even if the simulator does not respond.
            with suppress(CountermandError):
                show_hint(run_in(self._runner, self._simulator.read()), self._console)
        self._console.print(_KEYS, style="dim")

    def _show_residuals(self, saga: SagaReport) -> None:
        """Say what to do about the steps that were not undone. An unfinished rollback is tracked, to report its end."""
        if saga.state is SagaState.COMPENSATING:
            self._rolling_back.append(saga)
            follow = f"countermand saga show {saga.id}"
            self._console.print(f"The rollback continues whenever a worker runs: {follow}", soft_wrap=True)
        elif saga.state is SagaState.NEEDS_ATTENTION:
            self._console.print(f"To see what remains, and decide it: countermand saga show {saga.id}", soft_wrap=True)

    def _show_later_outcomes(self) -> None:
        """Report the sagas of earlier turns that have ended since: one that was kept open, or a slow rollback."""
        if self._open_saga:
            saga = run_in(self._runner, read_report(self._chat.client, self._open_saga))
            if saga is not None and saga.state not in {SagaState.OPEN, SagaState.COMMITTED} and not self._as_json:
                self._show_later_outcome(saga)

        # With ``--json`` this list is empty, since only ``_show_residuals`` adds to it.
        for earlier in list(self._rolling_back):
            saga = run_in(self._runner, latest_report(self._chat.client, earlier))
            if saga.state is not SagaState.COMPENSATING:
                self._rolling_back.remove(earlier)
                self._show_later_outcome(saga)

    def _show_later_outcome(self, saga: SagaReport) -> None:
        """Print the default notice. Only a worker has the application's own."""
        from countermand.agents.langgraph.transaction.rollback_notices import read_calls  # noqa: PLC0415 - slow

        request = NoticeRequest(report=saga, principal=ANONYMOUS, thread_id="", earlier=True)
        calls = run_in(self._runner, read_calls(self._chat.client, saga))
        stdout().print(one_line(build_notice(request, calls).in_english()), soft_wrap=True)
        self._show_residuals(saga)

    def _handle(self, text: str) -> int:
        """Run one line of input, which is a command or a message, and return its exit code."""
        if text.strip() == "/undo":
            return self._undo()
        if self._simulator is None or not text.startswith("/"):
            return self._turn(text)
        try:
            run_in(self._runner, run_command(text, self._simulator, self._console))
        except CountermandError as error:
            return self._fail(str(error))
        return NO_EFFECT

    def _undo(self) -> int:
        """Undo the conversation's last request with an effect, if the next line confirms that."""
        try:
            if open_order := run_in(self._runner, self._read_open_order()):
                return self._undo_open_order(open_order)
            return self._revoke_last_order()
        except NothingToRevoke:
            self._console.print(_NOTHING_TO_UNDO)
            return NO_EFFECT
        except CountermandError as error:
            return self._fail(str(error))

    def _revoke_last_order(self) -> int:
        """Preview the revocation of the last committed turn, and run it once it is confirmed."""
        client = self._chat.client
        actor = f"operator:{local_user()}"
        # A wrapped graph of another user or application may have a thread with the conversation's name.
        selection = Selection(
            thread=self._chat.session, started_by=self._user, task_queue=self._chat.task_queue, last=True
        )
        scope = TenantScope(tenant=self._chat.tenant)
        found = run_in(self._runner, preview_revoke(client, selection, actor=actor, scope=scope))
        self._show_revocation(found, show_undo_preview)
        if not found.to_undo:
            return NO_EFFECT
        if found.four_eyes:
            # The policy requires that another person confirms, so the job stays open for that person.
            self._console.print(
                f"Another person has to confirm this: countermand saga revoke --job {found.id}", soft_wrap=True
            )
            return NO_EFFECT

        if not self._confirms_undo():
            # Discard the preview, whose job would otherwise keep waiting for a confirmation.
            run_in(self._runner, stop_revoke(client, found.id))
            return NO_EFFECT
        found = run_in(self._runner, run_job(client, found.id, actor=actor, reason="revoked with /undo"))
        self._show_revocation(found, show_undo_result)
        return COMMITTED if all(saga.is_fine for saga in found.sagas) else NEEDS_ATTENTION

    def _confirms_undo(self) -> bool:
        return self._yes or confirm(self._console, "Undo this?")

    async def _read_open_order(self) -> WithdrawnSaga | None:
        """The saga that this user's last message has left open, if it can still be rolled back."""
        chat = self._chat
        store = conversations_of(chat.client)
        last = await store.read_turn(chat.session, await store.count_turns(chat.session))
        if last is None or last.result is None or last.result.open_until is None:
            return None
        if last.message.sender != Principal(user=self._user, tenant=chat.tenant):
            return None
        saga = await read_withdrawn_saga(chat.client, last.result.saga.id)
        return saga if saga.is_open and saga.is_undoable else None

    def _undo_open_order(self, order: WithdrawnSaga) -> int:
        """Roll back an order that waits for the next message. Only a committed one could be revoked."""
        show_lines(self._console, "This undoes all that is not final yet:", [effect.name for effect in order.effects])
        if not self._confirms_undo():
            return NO_EFFECT
        client = self._chat.client
        run_in(self._runner, roll_back_open_saga(client, order.id, "the user withdrew it"))
        self._open_saga = None
        saga = run_in(self._runner, read_report(client, order.id))
        if saga is None or saga.state in LASTING:
            return self._fail(f"the order may not have been undone: see 'countermand saga show {order.id}'")
        if self._as_json:
            print_json({"saga": saga})
        else:
            self._show_later_outcome(saga)
        return COMMITTED if saga.state is SagaState.COMPENSATED else NEEDS_ATTENTION

    def _show_revocation(self, found: RevocationReport, show: Callable[[Console, SagaPreview], None]) -> None:
        if self._as_json:
            print_json({"revocation": found})
        elif found.sagas:
            (order,) = found.sagas
            show(stdout(), order)
        else:
            self._console.print(_NOTHING_TO_UNDO)

    def _turn(self, text: str) -> int:
        """Send a message with the waiting attachments, show the turn, and return its exit code."""
        self._show_later_outcomes()
        files = self._attachments
        self._attachments = ()

        try:
            message = SendMessageRequest(text=text, attachments=files, confirmed=self._yes, by=self._user)
            result = self._run_turn(message)
        except ValidationError:
            return self._fail(f"a message must have 1 to {MAX_TEXT:,} characters")
        except (AuditError, MessageRefused, SessionBusy, SessionClosed, ToolNotServed, TurnTerminated) as error:
            return self._fail(str(error))
        except RPCError as error:
            return self._fail(f"Temporal: {error.message}")
        return self._show(result)

    def _show(self, result: TurnResult) -> int:
        """Print a turn's result, and return its exit code."""
        if self._as_json:
            fields = result.model_dump(mode="json", exclude={"messages", "session_state", "no_effect"})
            print_json({"text": result.text, "ending": result.ending, **fields})
        else:
            self._show_refused(result.verdicts)
            show_answer(stdout(), result.text)
            self._show_cause(result)
            self._show_residuals(result.saga)

        if result.open_until:
            # The graph has ``keep_open``: its saga has not ended with the turn, and waits for the next message.
            self._open_saga = result.saga.id
            return OPEN
        self._open_saga = None
        return exit_code_of(result.ending)

    def _run_turn(self, message: SendMessageRequest | AcceptedTurn) -> TurnResult:
        """Run a new message's turn, or watch a turn that has begun, and prompt for each approval that it needs."""
        turn, result = run_in(self._runner, self._answer(message))
        while isinstance(result, ApprovalRequest):
            granted, reason = ask(self._console, result)
            run_in(self._runner, self._decide(result, granted=granted, reason=reason))
            # Don't send the message again: a turn that was rolled back meanwhile would run twice.
            turn, result = run_in(self._runner, self._answer(turn))
        return result

    def _show_refused(self, verdicts: Iterable[PolicyVerdict]) -> None:
        """Show the calls that the guard refused, which are not steps of the saga."""
        for verdict in verdicts:
            if verdict.verdict == "refused":
                reason = verdict.reason.removeprefix("not run: ")
                self._console.print(one_line(f"{verdict.tool} was refused: {reason}"), style="yellow", soft_wrap=True)

    def _show_cause(self, result: TurnResult) -> None:
        """Show why a turn did not commit, if its answer does not say it. Whoever runs a command is an operator."""
        cause = result.saga.cause
        if cause is None:
            return
        # The answer is written for a customer, so it leaves out the text of exceptions and the advice for developers.
        words = cause.message.partition(": ")[2] or cause.message
        has_shown_refusal = cause.kind in REFUSALS and any(each.verdict == "refused" for each in result.verdicts)
        is_told = words.rstrip(".") in result.text or has_shown_refusal or cause.kind is CauseKind.CANCELLED
        if cause.advice or not is_told:
            self._console.print(f"cause: {one_line(cause.explanation)}", style="yellow", soft_wrap=True)

    def _fail(self, message: str) -> int:
        self._console.print(f"error: {one_line(message)}", style="red", soft_wrap=True)
        return ERROR

    async def _answer(
        self, message: SendMessageRequest | AcceptedTurn
    ) -> tuple[AcceptedTurn, TurnResult | ApprovalRequest]:
        """Return the turn with its result, or with a call that needs the user's approval."""
        self._was_interrupted = False
        # The sending is shielded from Ctrl-C. Otherwise a turn might start without our learning its id to stop it.
        sending = asyncio.create_task(self._send(message))
        with LiveStepDisplay(remarks(as_json=self._as_json)) as live:
            try:
                accepted = await asyncio.shield(sending)
                return accepted, await self._watch(accepted, live)
            except asyncio.CancelledError:
                accepted = await self._handle_interruption(sending)
                if accepted is None:
                    raise
                # Show the rollback.
                return accepted, await self._watch(accepted, live)

    async def _handle_interruption(self, sending: asyncio.Task[AcceptedTurn]) -> AcceptedTurn | None:
        """After a signal has cancelled this task, let the task continue, and stop the turn. See ``_stop``."""
        interruption.running_task().uncancel()
        self._was_interrupted = True
        # Stop the turn even if the signal came because the terminal was closed.
        with suppress(OutputBroken):
            self._console.print(_STOPPING, style="yellow", soft_wrap=True)

        stopping = asyncio.create_task(self._stop(sending))
        try:
            return await asyncio.shield(stopping)
        except asyncio.CancelledError:
            # A second signal: exit, but only after the turn has received the cancel.
            await stopping
            raise

    async def _stop(self, sending: asyncio.Task[AcceptedTurn]) -> AcceptedTurn | None:
        """Cancel the turn that ``sending`` starts, and return it; None if no worker received the message."""
        # Only a worker can accept the message. Without one, waiting longer would ignore Ctrl-C.
        await asyncio.wait({sending}, timeout=HINT_AFTER)
        if not sending.done():
            sending.cancel()
            await asyncio.gather(sending, return_exceptions=True)
            self._console.print("No worker received the message. One that starts now may still do so.", style="yellow")
            return None
        accepted = await sending
        await self._chat.cancel(accepted, "the user stopped it")
        return accepted

    async def _send(self, message: SendMessageRequest | AcceptedTurn) -> AcceptedTurn:
        """Send the message unless it was already sent, and return the accepted turn."""
        if isinstance(message, AcceptedTurn):
            return message
        hint = f"No worker has responded on task queue {self._chat.task_queue} yet: start 'countermand worker'."
        return await with_hint(self._console, hint, self._chat.say(message))

    async def _watch(self, accepted: AcceptedTurn, live: LiveStepDisplay) -> TurnResult | ApprovalRequest:
        """Show a turn's text and steps until it ends, or until it needs an approval that this user can give."""
        async with aclosing(self._chat.watch(accepted)) as watched:
            async for update in watched:
                if isinstance(update, str):
                    live.say(update)
                    continue
                live.show(update)
                for pending in update.pending:
                    self._announce_pending(pending)
                for request in update.approvals:
                    if request.id in self._announced:
                        continue
                    self._announced.add(request.id)
                    # A request that names its requester must be approved by another person.
                    if self._can_ask and request.requester is None:
                        return request
                    self._announce(request)
        return await self._chat.result(accepted)

    def _announce_pending(self, pending: PendingStep) -> None:
        """Report a step that waits for its provider, unless it has been reported with the same text."""
        announcement = f"{pending.key} {pending}"
        if announcement in self._announced:
            return
        self._announced.add(announcement)

        if self._as_json:
            print_json({"pending": pending})
        else:
            self._console.print(one_line(str(pending)), style="yellow", soft_wrap=True)
            self._console.print("You don't need to order again. Ctrl-C stops this turn.", style="dim")

    def _announce(self, request: ApprovalRequest) -> None:
        """Report a waiting call without a prompt. The turn continues after a decision from elsewhere."""
        if self._as_json:
            print_json({"approval": request})
            return
        describe(self._console, request)
        self._console.print(f"To approve it: {how_to_grant(request)}", soft_wrap=True)

    async def _decide(self, request: ApprovalRequest, *, granted: bool, reason: str) -> None:
        """Send the user's decision. If the call can't be decided any more, say so: the turn is still to be watched."""
        try:
            await decide_approval(
                self._chat.client,
                request.id,
                granted=granted,
                reason=reason,
                by=local_user(),
                digest=request.digest,
            )
        except NotApprovable as error:
            self._console.print(str(error), style="yellow")


def _worst_turn(codes: list[int]) -> int:
    """The exit code of the worst turn. Turns without effect count only if no turn had one."""
    # Only the last turn can leave a saga open: a later turn has continued or ended the saga of an earlier one.
    earlier = [code for code in codes[:-1] if code != OPEN]
    final = earlier + codes[-1:]
    with_effect = [code for code in final if code != NO_EFFECT]
    return worst(with_effect or final)


def _input_lines() -> Iterator[str]:
    """The lines of standard input, up to ``/quit``. At a prompt, Ctrl-C discards the current line."""
    prompt = "you> " if sys.stdin.isatty() else ""
    for number in count(1):
        if prompt:
            stdout().print()  # separates the turns
        try:
            line = interruption.read_input(prompt)
        except EOFError:
            return
        except KeyboardInterrupt:
            # Ctrl-C in a pipe ends the command, and so do SIGTERM and SIGHUP anywhere.
            if not prompt or interruption.exit_requested():
                raise
            continue
        except OSError as error:
            raise CommandError(f"standard input: {error.strerror}") from error
        check_text(line, f"standard input, line {number}")
        if line.strip() in {"/quit", "/exit"}:
            return
        if line.strip():
            yield line


# The commands at the prompt of ``chat`` that control simulated providers.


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
            raise CountermandError(
                f"unknown command {text[:40]!r}: use /undo, /quit, /fault, /fault NAME or /fault off"
            )
    state = await simulator.read()
    for fault in state.faults:
        line = f"{'on ' if fault.on else '   '} /fault {fault.name:<5} {fault.label}. {fault.consequence}"
        console.print(line, style="yellow" if fault.on else "dim", soft_wrap=True)
    show_held(state, console)


def show_hint(state: SimulatorState, console: Console) -> None:
    """Invite the user to try the first fault."""
    if not state.faults:
        return
    invitation = f"To see a rollback, type /fault {state.faults[0].name} before you confirm."
    console.print(f"{invitation} /fault lists all faults, and what the providers hold.", style="dim", soft_wrap=True)


def show_held(state: SimulatorState, console: Console) -> None:
    """Show what the providers hold, and which faults are still on."""
    held = ", ".join(f"{kind} {amount}" for kind, amount in state.held.items() if amount)
    faults = ", ".join(f"{fault.name} ({counted(fault.hits, 'call')} hit)" for fault in state.faults if fault.on)
    reminder = f" Faults on: {faults}. /fault off ends them." if faults else ""
    console.print(f"The providers hold: {held or 'nothing'}.{reminder}", style="dim", soft_wrap=True)
