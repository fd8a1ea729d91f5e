"""A fixed plan: its steps, and how their arguments are filled and checked."""

from collections.abc import Collection, Mapping, Sequence
from itertools import chain

from pydantic import BaseModel, Field, JsonValue, ValidationError

from countermand.saga.model.errors import SagaFailed
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, FrozenModel, JsonObject, Principal, SagaOptions

PLANNED_SAGA = "PlannedSaga"
"""The type of the workflow that runs a plan. Its history begins with the plan."""


class PlannedStep(FrozenModel):
    """One tool call of a plan.

    Attributes:
        tool: The tool's name.
        args: Literal arguments, as JSON values.
        results: Arguments taken from earlier results, as ``(step number, field)``. A list of pairs fills a list.
        waive_approval: Why the call may run without an approval that it would need; the audit log records it.
    """

    tool: str
    args: dict[str, JsonValue] = Field(default_factory=dict)
    results: dict[str, tuple[int, str] | list[tuple[int, str]]] = Field(default_factory=dict)
    waive_approval: str | None = None


class Plan(FrozenModel):
    """A fixed sequence of tool calls that runs as one saga, without a model. A refused call rolls it back.

    Attributes:
        steps: The calls in order, numbered from 1. Those in an inner tuple run in parallel.
        policy: Its limits and approvals. To pass literal ids, set ``check_ownership=False``.
        principal: On whose behalf it runs.
        options: How its saga runs.
    """

    steps: tuple[PlannedStep | tuple[PlannedStep, ...], ...] = Field(min_length=1)
    policy: Policy = Field(default_factory=Policy)
    principal: Principal = Principal()
    options: SagaOptions = SagaOptions()

    def irreversible_steps(self, tools: Mapping[str, ToolSpec]) -> int:
        """Count the plan's steps whose tool is irreversible."""
        irreversible = {name for name, tool in tools.items() if tool.effect is EffectKind.IRREVERSIBLE}
        steps = chain.from_iterable(self.groups())
        return sum(step.tool in irreversible for step in steps)

    def groups(self) -> list[tuple[PlannedStep, ...]]:
        """The steps as groups; the groups run one after the other."""
        return [(step,) if isinstance(step, PlannedStep) else step for step in self.steps]


class InvalidArguments(SagaFailed):
    """A plan's arguments don't fit their tool."""

    def __init__(self, tool: ToolSpec, given: JsonObject, problem: str) -> None:
        super().__init__(RollbackCause(kind=CauseKind.INVALID, message=f"the plan's call of {tool.name}: {problem}"))
        self.tool = tool
        self.given = given


def filled_args(step: PlannedStep, tool: ToolSpec, results: Mapping[int, JsonObject]) -> BaseModel:
    """A step's arguments, filled from earlier results, by step number, and validated.

    Raises:
        SagaFailed: They don't fit the tool; the message names the tool, the field and the reason.
    """
    filled: dict[str, JsonValue] = dict(step.args)
    for name, source in step.results.items():
        if isinstance(source, list):
            filled[name] = [results.get(no, {})[field] for no, field in source]
        else:
            no, field = source
            filled[name] = results.get(no, {})[field]
    validate_args(tool, filled)
    return tool.args.model_validate(filled)


def validate_args(tool: ToolSpec, args: dict[str, JsonValue], filled_later: Collection[str] = ()) -> None:
    """Raise ``InvalidArguments`` if arguments don't fit the tool. Errors in ``filled_later`` fields are ignored."""
    try:
        tool.args.model_validate(args)
    except ValidationError as error:
        for problem in error.errors():
            path = problem["loc"]
            if path and path[0] in filled_later:
                continue
            where = ".".join(map(str, path)) or "arguments"
            raise InvalidArguments(tool, args, f"{where}: {problem['msg']}") from error


def validate_plan(groups: Sequence[Sequence[tuple[PlannedStep, ToolSpec]]]) -> None:
    """Refuse a plan that can't be completed, before its first effect.

    Raises:
        SagaFailed: The message names the step's tool, the field and the reason.
    """
    earlier: list[ToolSpec] = []
    for group in groups:
        for step, tool in group:
            _check_not_after_pivot(tool, earlier)
            _check_result_sources(step, tool, earlier)
            validate_args(tool, step.args, filled_later=step.results)
        # The steps of a group run in parallel, so they count as earlier only for the next group.
        earlier += [tool for _, tool in group]


def _check_not_after_pivot(tool: ToolSpec, earlier: Sequence[ToolSpec]) -> None:
    """Refuse a compensable step after an irreversible step. If it failed, the saga could not be rolled back."""
    if tool.effect is not EffectKind.COMPENSABLE:
        return
    for other in earlier:
        # A call in the outbox is made only at the commit, wherever it is in the plan.
        if other.effect is EffectKind.IRREVERSIBLE and not other.outbox:
            raise invalid_plan(
                f"the plan calls {tool.name} after {other.name}, which can't be undone: put {other.name} last"
            )


def _check_result_sources(step: PlannedStep, tool: ToolSpec, earlier: Sequence[ToolSpec]) -> None:
    """Refuse a step that takes an argument from a result that no earlier step has."""
    for source in step.results.values():
        references = source if isinstance(source, list) else [source]
        for step_no, name in references:
            is_earlier_step = 1 <= step_no <= len(earlier)
            if not is_earlier_step or name not in _result_fields(earlier[step_no - 1]):
                raise invalid_plan(
                    f"the plan's call of {tool.name} takes {name!r} from step {step_no}, which is not an "
                    "earlier step with that field in its result"
                )


def _result_fields(tool: ToolSpec) -> set[str]:
    if tool.outbox or tool.execution.on_failure == "continue":
        # A queued call has no result until the commit, and one that is allowed to fail may never have one.
        return set()
    return {*tool.result.model_fields, *tool.result.model_computed_fields}


def invalid_plan(message: str) -> SagaFailed:
    """The error of a plan that can't be completed."""
    return SagaFailed(RollbackCause(kind=CauseKind.INVALID, message=message))
