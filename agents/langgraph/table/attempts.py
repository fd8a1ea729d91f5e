"""What a tool's code did in an attempt, and how its refusal is given to a repeat of the call.

Code may choose its fallback by the class of an error, by its attributes, or by a returned value. A final refusal is not
tried again, so its repeat needs all of these, also in the process that resumes the run.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from countermand.agents.langgraph.table.rows import RefusalForm
from countermand.saga.model.errors import ToolError
from countermand.saga.model.masking import masked_json, masked_refusal
from countermand.saga.model.serialization import EXACT_VALUE
from countermand.saga.model.types import JsonObject
from countermand.tools.results import ResultSerializer

_LONGEST_ATTRIBUTE = 1000


@dataclass
class ToolAttemptResult:
    """What the tool's code did in its last attempt in this process. All fields are empty if none ran here.

    Attributes:
        returned: The value that it has returned; a list, because that value may be None.
        refused: The value that it has returned to say that it refuses, in the same form.
        raised: The exception that it has raised.
        meaning: What that exception means for the step.
    """

    returned: list[object] = field(default_factory=list[object])
    refused: list[object] = field(default_factory=list[object])
    raised: BaseException | None = None
    meaning: ToolError | None = None

    def refusal_form(self, results: ResultSerializer) -> RefusalForm:
        """The attempt's refusal, as the saga may store it."""
        if self.refused:
            recorded = results.record(self.refused[0]).model_dump(mode="json", exclude={EXACT_VALUE})
            return RefusalForm(returned={name: masked_json(value, name) for name, value in recorded.items()})
        if self.raised is None:
            return RefusalForm()
        attributes: JsonObject = {}
        for name, value in {"args": str(self.raised), **vars(self.raised)}.items():
            if isinstance(value, str):
                attributes[name] = masked_json(masked_refusal(value[:_LONGEST_ATTRIBUTE]), name)
            elif isinstance(value, int | float | None):
                attributes[name] = value
        return RefusalForm(raised=_name_of(type(self.raised)), attributes=attributes)


def error_in_form(form: RefusalForm) -> Exception | None:
    """Rebuild a stored error, if this process has its class. Nothing is imported, and no constructor runs."""
    attributes = dict(form.attributes)
    text = attributes.pop("args", "")
    for kind in _descendants(Exception):
        if _name_of(kind) == form.raised:
            with suppress(TypeError):  # Some built-in classes need arguments.
                error = kind.__new__(kind)
                error.args = (text,)
                vars(error).update(attributes)
                return error
    return None


def _descendants(kind: type[Exception]) -> Iterator[type[Exception]]:
    """A class and its subclasses. Of two with one name, the later definition comes first."""
    yield kind
    for subclass in reversed(kind.__subclasses__()):
        yield from _descendants(subclass)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
