"""``Call``: the one argument of every function in a tool's declaration."""

from collections.abc import Mapping
from copy import copy
from functools import lru_cache
from typing import Any, NoReturn, Self, cast

from pydantic import BaseModel, RootModel

from countermand.saga.model.errors import ToolDeclarationError, ToolError, ToolRefused
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal, StepContext


class Call[ResultT = Any]:
    """A call of a tool, as its undo, its probe and the other functions of its declaration see it.

    These functions may run in another process, long after the call. So this has only what the saga has recorded.
    Annotate it as ``Call[Booking]`` to give ``result`` a type.

    Attributes:
        args: The arguments that the model or the caller has chosen, with defaults, and without injected ones.
        error: In ``classify``, the exception.
        undo_result: In ``undo_success``, what the undo has returned.
        value: In the ``write`` of a ``restorable`` tool, the fields to set. In its ``result``, the object.
        version: In ``write`` and ``delete``, the object's version, if the tool declares ``version=``.

    Example::

        def cancel(call: Call[str]) -> None:
            airline.cancel(call.result)


        cancel(Call({"city": "Oslo"}).with_result(airline.book("Oslo")))  # as in a unit test
    """

    def __init__(
        self, args: Mapping[str, Any], step: StepContext | None = None, *, principal: Principal = ANONYMOUS
    ) -> None:
        self.args: Mapping[str, Any] = _Arguments(args)
        self.error: Any = None
        self.undo_result: Any = None
        self.value: Any = None
        self.version: Any = None
        self._step = step and step.for_tool()
        self._principal = step.principal if step else principal
        self._result: object = None
        self._why_no_result: ToolError | None = ToolRefused(
            "it needs the call's result, which is not known: check the call at its provider"
        )

    @property
    def result(self) -> ResultT:
        """What the tool has returned, or what its probe has found. Raises ``ToolError`` if that is not known."""
        if self._why_no_result is not None:
            raise self._why_no_result
        return cast("ResultT", self._result)

    @property
    def result_or_none(self) -> ResultT | None:
        """The result if it is known. An undo by key or by reference also runs when it is not."""
        return None if self._why_no_result else self.result

    @property
    def principal(self) -> Principal:
        """The user and tenant for whom the call was made. Raises ``ToolDeclarationError`` if the run has neither."""
        if self._principal == ANONYMOUS:
            # An undo for the user None would find nothing, and report success.
            raise ToolDeclarationError("call.principal is not set: pass principal= to wrap() or transaction()")
        return self._principal

    @property
    def key(self) -> str:
        """The idempotency key that the call had. It tells the provider which effect to find or to undo."""
        return self.step.step_key

    @property
    def undo_key(self) -> str:
        """The idempotency key for an undo's own request. Raises ``ToolDeclarationError`` outside an undo."""
        if self.step.key == self.key:
            raise ToolDeclarationError("only an undo has call.undo_key: use call.key for the key that the call had")
        return self.step.key

    @property
    def reference(self) -> str | None:
        """The provider's id for the call, if the tool has returned ``Pending``."""
        return self.step.reference

    @property
    def undo_reference(self) -> str | None:
        """The provider's id for the undo, if an earlier attempt at it has returned ``Pending``."""
        return self.step.undo_reference

    @property
    def is_resend(self) -> bool:
        """Whether an earlier attempt has failed."""
        return self._step is not None and self._step.attempt > 1

    @property
    def step(self) -> StepContext:
        """The saga's id, the attempt and more. Raises ``ToolDeclarationError`` in ``price`` and ``owns``."""
        if self._step is None:
            raise ToolDeclarationError("the call is not a step yet, and has no keys: use call.args or call.principal")
        return self._step

    def with_result(self, result: ResultT) -> Self:
        """Return a copy that has this result."""
        return self._with(_result=result, _why_no_result=None)

    def without_result(self, why: ToolError) -> Self:
        """Return a copy whose ``result`` raises this error."""
        return self._with(_why_no_result=why)

    def with_error(self, error: BaseException) -> Self:
        """Return a copy for ``classify``."""
        return self._with(error=error)

    def with_undo_result(self, returned: object) -> Self:
        """Return a copy for ``undo_success``."""
        return self._with(undo_result=returned)

    def with_value(self, value: object, version: object = None) -> Self:
        """Return a copy for ``write``, ``delete`` or ``result``."""
        return self._with(value=value, version=version)

    def _with(self, **changes: object) -> Self:
        changed = copy(self)
        vars(changed).update(changes)
        return changed


class _Arguments(dict[str, Any]):
    def __missing__(self, name: str) -> NoReturn:
        raise ToolDeclarationError(
            f"call.args has no {name!r}, only {sorted(self)}. Injected arguments are not recorded: use call.principal"
        )


def call_of(args: BaseModel, step: StepContext | None = None, *, principal: Principal = ANONYMOUS) -> Call:
    """Build the ``Call`` for recorded arguments."""
    return Call({**defaults_of(type(args)), **arguments_of(args)}, step, principal=principal)


def arguments_of(args: BaseModel) -> dict[str, object]:
    """A call's arguments by name."""
    if isinstance(args, RootModel):
        # The tool has a plain JSON schema, and its model only wraps a dict.
        return dict(cast("RootModel[JsonObject]", args).root)
    # Without ``iter``, ``dict`` would take an argument named ``keys`` for the method of a mapping.
    return dict(iter(args))


@lru_cache(maxsize=1_024)
def defaults_of(model: type[BaseModel]) -> Mapping[str, object]:
    """The names of all arguments, each with the value that a callback gets if the recorded call lacks it.

    A pydantic model fills in its defaults itself, so its values here are all None. A plain JSON schema does not.
    """
    if not issubclass(model, RootModel):
        return dict.fromkeys(model.model_fields)
    fields: dict[str, dict[str, object] | bool] = model.model_json_schema().get("properties", {})
    # JSON Schema also allows ``true`` in place of an argument's schema.
    return {name: field.get("default") if isinstance(field, dict) else None for name, field in fields.items()}
