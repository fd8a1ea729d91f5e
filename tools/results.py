"""How the value that a function returns is recorded, and restored for its undo."""

from pydantic import BaseModel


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
