"""A fixed plan: its steps, and how their arguments are filled and checked."""

from collections.abc import Collection, Mapping, Sequence

from pydantic import BaseModel, Field, JsonValue, ValidationError

from countermand.saga.model.errors import SagaFailed
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import Cause, CauseKind
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject, Principal, SagaOptions

PLANNED_SAGA = "PlannedSaga"
"""The type of the workflow that runs a plan. Its history begins with the plan."""


class PlannedStep(Frozen):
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


class Plan(Frozen):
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

    def irreversible_steps(self, tools: Mapping[str, AnyTool]) -> int:
        """Count the plan's steps whose tool is irreversible."""
        irreversible = {name for name, tool in tools.items() if tool.effect is Effect.IRREVERSIBLE}
        return sum(step.tool in irreversible for group in self.groups() for step in group)

    def groups(self) -> list[tuple[PlannedStep, ...]]:
        """The steps as groups; the groups run one after the other."""
        return [(step,) if isinstance(step, PlannedStep) else step for step in self.steps]


class InvalidArguments(SagaFailed):
    """A plan's arguments don't fit their tool."""

    def __init__(self, tool: AnyTool, given: JsonObject, problem: str) -> None:
        super().__init__(Cause(kind=CauseKind.INVALID, message=f"the plan's call of {tool.name}: {problem}"))
        self.tool, self.given = tool, given


def filled_args(step: PlannedStep, tool: AnyTool, results: Mapping[int, JsonObject]) -> BaseModel:
    """A step's arguments, filled from earlier results, by step number, and validated.

    Raises:
        SagaFailed: They don't fit the tool; the message names the tool, the field and the reason.
    """
    filled: dict[str, JsonValue] = dict(step.args)
    for name, source in step.results.items():
        if isinstance(source, list):
            filled[name] = [results.get(no, {})[field] for no, field in source]
        else:
            filled[name] = results.get(source[0], {})[source[1]]
    validate_args(tool, filled)
    return tool.args.model_validate(filled)


def validate_args(tool: AnyTool, args: dict[str, JsonValue], filled_later: Collection[str] = ()) -> None:
    """Raise ``InvalidArguments`` if arguments don't fit the tool. Errors in ``filled_later`` fields are ignored."""
    try:
        tool.args.model_validate(args)
    except ValidationError as error:
        for problem in error.errors():
            if not problem["loc"] or problem["loc"][0] not in filled_later:
                where = ".".join(str(part) for part in problem["loc"]) or "arguments"
                raise InvalidArguments(tool, args, f"{where}: {problem['msg']}") from error


def validate_plan(groups: Sequence[Sequence[tuple[PlannedStep, AnyTool]]]) -> None:
    """Refuse a plan that can't be completed, before its first effect.

    Raises:
        SagaFailed: The message names the step's tool, the field and the reason.
    """
    before: list[AnyTool] = []
    for group in groups:
        for step, tool in group:
            pivot = next((other for other in before if other.effect is Effect.IRREVERSIBLE and not other.outbox), None)
            if pivot is not None and tool.effect is Effect.COMPENSABLE:
                raise invalid_plan(
                    f"the plan calls {tool.name} after {pivot.name}, which can't be undone: put {pivot.name} last"
                )
            for source in step.results.values():
                for step_no, name in source if isinstance(source, list) else [source]:
                    if not 1 <= step_no <= len(before) or name not in _result_fields(before[step_no - 1]):
                        raise invalid_plan(
                            f"the plan's call of {tool.name} takes {name!r} from step {step_no}, which is not an "
                            "earlier step with that field in its result"
                        )
            validate_args(tool, step.args, filled_later=step.results)
        before += [tool for _, tool in group]


def _result_fields(tool: AnyTool) -> set[str]:
    if tool.outbox:
        return set()
    return {*tool.result.model_fields, *tool.result.model_computed_fields}


def invalid_plan(message: str) -> SagaFailed:
    """The error of a plan that can't be completed."""
    return SagaFailed(Cause(kind=CauseKind.INVALID, message=message))
