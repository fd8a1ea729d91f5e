"""How the value that a function returns is recorded, and restored for its undo."""

from functools import reduce
from types import UnionType
from typing import Any, Union, get_args, get_origin

from pydantic import BaseModel

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.pending import Failed, Pending, StillPending


class Results:
    """For a function that returns a pydantic model.

    Attributes:
        model: The model of the recorded result.
        fields: The fields that every result has, which an undo can ask for by name.
    """

    def __init__(self, model: type[BaseModel]) -> None:
        self.model, self.fields = model, set(model.model_fields)

    def record(self, value: object) -> BaseModel:
        """The value as a saga keeps it."""
        return self.model.model_validate(value)

    def restore(self, recorded: BaseModel) -> object:
        """The value as the function returned it."""
        return recorded


def finished(returned: object) -> object:
    """What a function has returned, unless that is ``Pending`` or ``Failed``, which are raised as errors."""
    if isinstance(returned, Pending):
        raise StillPending(returned)
    if isinstance(returned, Failed):
        raise ToolRefused(returned.reason)
    return returned


def result_type(annotation: object) -> object:
    """A function's return annotation without ``Pending`` and ``Failed``."""
    members = get_args(annotation) if get_origin(annotation) in {Union, UnionType} else (annotation,)
    results: list[Any] = [member for member in members if member is not Pending and member is not Failed]
    return reduce(lambda union, member: union | member, results) if results else Any
