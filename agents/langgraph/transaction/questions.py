"""Writes the questions of ``table/open_question.py`` as interrupts, in the forms of approvals, and takes their answers.

The coroutines run on the engine's loop.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from langgraph.types import Interrupt

from countermand.agents.langgraph.approvals import ApprovalAnswer, ApprovalRequestRef, as_text, review_interrupt
from countermand.agents.langgraph.table.open_question import OpenQuestion, Topic, left_out, undecided_call
from countermand.agents.langgraph.table.rows import CallRow
from countermand.agents.langgraph.transaction.commit import find_incomplete_work
from countermand.agents.langgraph.transaction.rollback_notices import calls_of
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.notices import CustomerChoice, NoticeRequest, build_notice, in_own_words, texts_in
from countermand.saga.audit.entries import digest
from countermand.saga.model.reports import KEEP_THE_REST, CauseKind, RollbackCause, SagaReport, SagaState
from countermand.saga.model.types import JsonObject


def can_ask(transaction: Transaction) -> bool:
    """Whether a refusal would roll the saga back, and a customer is there to answer an interrupt."""
    if transaction.served:
        has_customer = transaction.saga_client.start.session is not None
    else:
        has_customer = transaction.options.approvals != "inbox"
    run_state = transaction.run_state
    is_lost = transaction.state.failure or transaction.saga_client.ended or run_state.requested_outcome.is_rollback
    return has_customer and transaction.options.is_strict and not (is_lost or run_state.unfinished.stops)


async def ask_about_rest(transaction: Transaction, refused: Sequence[CallRow], *, goes_on: bool) -> Interrupt:
    """Ask whether to keep the saga's effects without some calls. If the run ``goes_on``, a yes allows further ones."""
    saga_id = transaction.saga_client.id
    choice = await _choice(transaction, refused[0], goes_on=goes_on)
    written = await in_own_words(choice, texts_in(transaction.options.notice).get("keep"), choice.english, saga_id)

    identities = tuple(row.identity for row in refused)
    effects = [effect.identity for effect in transaction.calls.effects()]
    about = ApprovalRequestRef(id=f"{saga_id}:{KEEP_THE_REST}", digest=digest([[*identities], [*effects]]))
    interrupt, request = as_text(written, about)
    transaction.run_state.graphs.question = OpenQuestion(topic=Topic.REST, request=request, refusals=identities)
    if recorder := transaction.recorder:
        recorder.on_question(request, KEEP_THE_REST, {"without": [row.tool for row in refused]})
    if transaction.asks_in_text:
        return interrupt

    shown: JsonObject = {
        "not_done": [effect.description for effect in choice.not_done],
        "done": [effect.description for effect in choice.done],
    }
    return review_interrupt(request, KEEP_THE_REST, shown, request.text, allowed=["approve", "reject"])


async def _choice(transaction: Transaction, refused: CallRow, *, goes_on: bool) -> CustomerChoice:
    """Describe the saga in the words of the notice that it would get if its finished calls were kept."""
    saga = transaction.saga_client
    so_far = await saga.status() if saga.started else SagaReport(id=saga.id, state=SagaState.OPEN)
    cause = RollbackCause(kind=CauseKind.REFUSED, message=refused.refusal, kept=True)
    report = so_far.model_copy(update={"state": SagaState.KEPT, "cause": cause})
    request = NoticeRequest(report=report, principal=saga.start.principal, thread_id=transaction.threads.first_id)
    notice = build_notice(request, await calls_of(transaction, report))
    has_pivot = any(effect.is_pivot for effect in transaction.calls.effects())
    return CustomerChoice.about(notice, goes_on=goes_on, is_irreversible=has_pivot, in_text=transaction.asks_in_text)


async def ask_at_end(transaction: Transaction, *, takes_words: bool) -> Interrupt | None:
    """Return the question for a run that has reached its end, if any. Its graph ``takes_words`` as a next message."""
    calls = transaction.calls
    if not (calls.refused() and calls.effects() and can_ask(transaction)) or find_incomplete_work(transaction):
        return None
    if (undecided := undecided_call(calls)) and undecided.approval.request and takes_words:
        return _ask_again(transaction, undecided, undecided.approval.request)
    if refused := left_out(calls, transaction.policy):
        return await ask_about_rest(transaction, refused, goes_on=False)
    return None


def _ask_again(transaction: Transaction, undecided: CallRow, request: ApprovalRequestRef) -> Interrupt:
    """Repeat the question of a text approval, whose call the model has not made again."""
    question = OpenQuestion(topic=Topic.APPROVAL, request=request, refusals=(undecided.identity,))
    transaction.run_state.graphs.question = question
    if recorder := transaction.recorder:
        recorder.on_question(request, undecided.tool, {})
    return Interrupt(request.text, request.interrupt_id)


class TakenAnswers(NamedTuple):
    """What the answers in a run's input leave to be done.

    Attributes:
        question: The saga's open question, if they reply to that.
        words: What the model has to read: a reply that is neither yes nor no, or the yes to a call that has ended.
        decide_nothing: Whether they are such a reply.
    """

    question: OpenQuestion | None = None
    words: str = ""
    decide_nothing: bool = False


async def take_answers(transaction: Transaction, answers: Mapping[str, ApprovalAnswer]) -> TakenAnswers:
    """Give a run's answers to the calls that have asked, and to the saga's open question."""
    if not answers:
        return TakenAnswers()
    rows = transaction.calls.rows
    question = transaction.run_state.graphs.question
    if question and question.request.interrupt_id in answers:
        taken = _take_for_question(transaction, question, answers)
    else:
        requests = [row.approval.request for row in rows if row.approval.request]
        answered = [request for request in requests if request.interrupt_id in answers]
        # Only a text can decide nothing, and a run asks one such question at a time.
        undecided = next((request for request in answered if request.decision_among(answers) is None), None)
        taken = TakenAnswers(words=undecided.words_among(answers), decide_nothing=True) if undecided else TakenAnswers()
    for row in rows:
        row.take_decision(answers)
    # A no must outlast a crash that comes before its call is sent again.
    await transaction.save()
    return taken


def _take_for_question(
    transaction: Transaction, question: OpenQuestion, answers: Mapping[str, ApprovalAnswer]
) -> TakenAnswers:
    transaction.run_state.graphs.question = None
    words = question.request.words_among(answers)
    decision = question.take(answers, transaction.calls)
    if decision is None:
        return TakenAnswers(question, words, decide_nothing=True)

    is_yes = decision.type == "approve"
    if question.topic is Topic.REST:
        transaction.decisions.add_choice(question.request.text, keeps=is_yes)
    elif is_yes:
        # Only the model can make its call again.
        transaction.replies.approved = question.request
        return TakenAnswers(question, words or "yes")
    return TakenAnswers(question)
