"""``review``: says what each tool of a graph promises today, and which questions its author still has to answer."""

from collections.abc import Iterator, Sequence
from types import NoneType
from typing import Any

from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.wrap import wrapping_of
from countermand.application.client import Countermand
from countermand.saga.model.tool_options import Evidence
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import UndoResult
from countermand.testing.replay.observations import Observations
from countermand.testing.review import lines
from countermand.testing.review.inventory import ReviewedTool, tools_of
from countermand.testing.review.questions import Question
from countermand.testing.review.report import OpenQuestion, Review, Source, ToolPromises
from countermand.tools.adapters.json_schema import nested_keys_in
from countermand.tools.callbacks import Function
from countermand.tools.options import AllOptions
from countermand.tools.registry import ToolRegistry
from countermand.tools.results import returns_only
from countermand.tools.type_hints import hints_of


def review(graph: AnyGraph, sagas: Countermand, observed: Observations | None = None) -> Review:
    """Review a graph, wrapped or not, with what any runs have shown. No tool, node or model is run."""
    observed = observed or Observations()
    registry = sagas.activities.registry
    wrapping = wrapping_of(graph)
    options = wrapping.options if wrapping else TransactionOptions()
    tools = tools_of(graph, registry.registered.values(), observed)

    questions = [*_about_the_graph(graph, options, tools)]
    promises: list[ToolPromises] = []
    for tool in tools:
        if tool.kind == "read" or _source_of_read(tool):
            promises.append(ToolPromises(tool=tool.name, kind=tool.kind))
            continue
        reviewed = _ToolReview(tool, options, registry, observed)
        questions += reviewed.questions()
        promises.append(reviewed.promises())

    by_harm = [question.name.lower() for question in Question]
    questions.sort(key=lambda each: by_harm.index(each.name))
    return Review(tools=tuple(promises), questions=tuple(questions), calls=tuple(observed.calls))


def _ask(question: Question, *code: str, tool: str = "", source: Source = "declaration") -> OpenQuestion:
    return OpenQuestion(
        name=question.name.lower(),
        is_required=question.is_required,
        question=question.text,
        source=source,
        tool=tool,
        lines=code,
    )


def _source_of_read(tool: ReviewedTool) -> Source | None:
    """What suggests that an undeclared tool only reads; None if nothing does, or something contradicts it."""
    hint = tool.hint("read_only_hint")
    if tool.kind != "undeclared" or hint is False or any(call.changes for call in tool.calls):
        return None
    if hint:
        return "annotations"
    is_seen = tool.calls and all(call.changes == () and not call.has_failed for call in tool.calls)
    return "run" if is_seen else None


def _about_the_graph(
    graph: AnyGraph, options: TransactionOptions, tools: Sequence[ReviewedTool]
) -> Iterator[OpenQuestion]:
    """The questions about the arguments of ``wrap``."""
    if not tools:
        yield _ask(Question.NO_TOOLS)
    if not wrapping_of(graph):
        yield _ask(Question.NOT_WRAPPED, 'sagas = Countermand(name="my-app")', "agent = sagas.wrap(graph)")

    reads: dict[str, Source] = {tool.name: source for tool in tools if (source := _source_of_read(tool))}
    line = f"reads={lines.literal([*options.reads, *reads])},"
    for source in dict.fromkeys(reads.values()):
        yield _ask(Question.READS, line, source=source)

    if graph.checkpointer and options.on_interrupt is None:
        yield _ask(Question.ON_INTERRUPT, lines.ON_INTERRUPT)
    if "messages" not in graph.output_channels:
        return
    if options.on_rollback == "raise":
        yield _ask(Question.ON_ROLLBACK, 'on_rollback="return",')
    if options.rollback == "on_refusal":
        yield _ask(Question.ROLLBACK, 'rollback="on_error",')
    if graph.checkpointer and not options.keep_open:
        yield _ask(Question.KEEP_OPEN, "keep_open=timedelta(minutes=15),")


class _ToolReview:
    """The questions about one tool that may have an effect, and its promises.

    An undeclared tool also gets the questions that its declaration would raise, so that they need no second round.
    """

    def __init__(
        self, tool: ReviewedTool, wrap: TransactionOptions, registry: ToolRegistry, observed: Observations
    ) -> None:
        self._tool = tool
        self._spec = tool.declared and tool.declared.declaration
        self._options = tool.declared.definition.declared.options if tool.declared else AllOptions()
        self._wrap = wrap
        self._registry = registry
        self._unsteady = observed.unsteady.get(tool.name, set())

    def questions(self) -> Iterator[OpenQuestion]:
        if self._spec:
            yield from self._about_answers(self._spec)
            yield from self._about_recovery(self._spec)
        else:
            yield self._ask(Question.UNDECLARED, *lines.READ_TEMPLATE, *lines.WRITE_TEMPLATES)
            if self._tool.has_pair_as_result:
                yield self._ask(Question.PAIR, "call.result[0]", source="schema")
            if sets := lines.sets(self._tool):
                yield self._ask(Question.OVERWRITES, sets, source="run")
        yield from self._about_keys()
        yield from self._about_the_user()
        yield from self._about_the_conversation()

    def promises(self) -> ToolPromises:
        spec = self._spec
        if spec is None:
            return ToolPromises(tool=self._tool.name, kind="undeclared")
        refusal = "declared" if self._options.get("refusals") or self._options.get("classify") else "none declared"
        lost_response = "resent" if spec.idempotent else "needs a person"
        repeat = "same values" if spec.is_restorable else "twice"
        if spec.undo is None:
            crash = "not sent" if spec.outbox else "stays"
            revocation = "stays"
        else:
            is_at_risk = self._why_not_found(spec) in {Question.NOT_REGISTERED, Question.MADE_BY_FACTORY}
            crash = "undo at risk" if is_at_risk else "undone"
            revocation = "checked, undone" if spec.undoable or spec.is_restorable else "undone blindly"
        return ToolPromises(
            tool=spec.name,
            kind=self._tool.kind,
            refusal="looked up" if spec.looks_up_refusals else refusal,
            lost_response="looked up" if spec.probe else lost_response,
            crash=crash,
            repeat="once" if spec.once_per else repeat,
            revocation=revocation,
        )

    def _ask(self, question: Question, *code: str, source: Source = "declaration") -> OpenQuestion:
        return _ask(question, *code, tool=self._tool.name, source=source)

    def _about_answers(self, spec: ToolSpec) -> Iterator[OpenQuestion]:
        options = self._options
        has_answer = self._tool.declared and not self._tool.declared.definition.classifier.returns_nothing
        if has_answer and spec.evidence is Evidence.DECLARATION and not options.get("success"):
            yield self._ask(Question.UNJUDGED_RESULT, lines.SUCCESS)
        # A run has tried the undo, and has failed if its answer was unclear.
        is_judged = spec.probe or options.get("undo_success") or self._tool.calls
        if not is_judged and _may_answer(options.get("undo")):
            yield self._ask(Question.UNDO_ANSWER, lines.UNDO_SUCCESS)

    def _about_recovery(self, spec: ToolSpec) -> Iterator[OpenQuestion]:
        if spec.undo and (question := self._why_not_found(spec)):
            yield self._ask(question, f"sagas.add({spec.name})")
        if not (spec.probe or spec.idempotent):
            yield self._ask(Question.LOST_RESPONSE, lines.PROBE)
        elif spec.undo and not (spec.probe or spec.undoes_by_key) and self._gets_key:
            yield self._ask(Question.UNDO_BY_KEY, 'undo_by="key",')
        if self._tool.kind == "irreversible" and "approval" not in self._options:
            yield self._ask(Question.IRREVERSIBLE, 'approval="never",', *["outbox=True,"] * (not spec.outbox))

    @property
    def _gets_key(self) -> bool:
        return self._tool.declared is not None and self._tool.declared.definition.parameters.exist

    def _why_not_found(self, spec: ToolSpec) -> Question | None:
        """This command has imported the application and built its graph. A process of the user's may do neither."""
        if self._registry.is_missing_elsewhere(spec):
            return Question.NOT_REGISTERED
        if spec.name in self._registry.registered:
            return None
        if not spec.site.is_top_level:
            return Question.MADE_BY_FACTORY
        return Question.RUN_AS_SCRIPT if spec.site.needs_import else None

    def _about_keys(self) -> Iterator[OpenQuestion]:
        if self._options.get("idempotent"):
            return
        if place := next(nested_keys_in(self._tool.schema), None):
            yield self._ask(Question.KEY_PLACE, f"idempotent={lines.literal(place)},", source="schema")
        elif self._tool.hint("idempotent_hint"):
            yield self._ask(Question.IDEMPOTENT, "idempotent=True,", source="annotations")

    def _about_the_user(self) -> Iterator[OpenQuestion]:
        spec = self._spec
        if self._wrap.principal:
            return
        if spec and "{principal." in f"{spec.locks} {spec.once_per}":
            yield self._ask(Question.NO_PRINCIPAL, lines.PRINCIPAL)
        elif (spec is None or spec.undo) and self._tool.gets_injected_arguments:
            yield self._ask(Question.INJECTED_USER, lines.PRINCIPAL, source="schema")

    def _about_the_conversation(self) -> Iterator[OpenQuestion]:
        tool = self._tool
        spec = self._spec
        may_be_refused = spec is None or (spec.fails_saga and not spec.outbox)
        has_choices = tool.tool is None or tool.arguments
        if (
            has_choices
            and may_be_refused
            and self._wrap.rollback == "on_refusal"
            and "alternatives" not in self._options
        ):
            yield self._ask(Question.ALTERNATIVES, lines.ALTERNATIVES)

        is_update = spec.is_restorable if spec else bool(lines.sets(tool))
        if not (is_update or self._options.get("once_per")):
            if spec is None and not any(call.changes for call in tool.calls):
                # It may only read, so its own line would be noise.
                yield self._ask(Question.ONCE_PER, lines.ONCE_PER)
            elif once_per := lines.once_per(tool, self._unsteady, has_principal=bool(self._wrap.principal)):
                yield self._ask(Question.ONCE_PER, once_per, source="schema")

        if "lands_within" not in self._options and not (spec and spec.fenced):
            yield self._ask(Question.LANDS_WITHIN, "lands_within=0,")
        if tool.kind in {"compensable", "undeclared"} and not self._options.get("undoable"):
            yield self._ask(Question.UNDOABLE, lines.UNDOABLE)


def _may_answer(undo: Function | None) -> bool:
    """Whether an undo's annotation leaves open that it returns a text or data."""
    return undo is not None and not returns_only(hints_of(undo).get("return", Any), NoneType, bool, UndoResult)
