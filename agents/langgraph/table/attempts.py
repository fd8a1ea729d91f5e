"""What a tool's code did in an attempt, and how its refusal is given to a repeat of the call.

Code may choose its fallback by the class of an error, by its attributes, or by a returned value. A final refusal is not
tried again, so its repeat needs all of these, also in the process that resumes the run.
"""

import json
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field

from pydantic import JsonValue

from countermand.agents.langgraph.table.rows import RefusalForm
from countermand.saga.model.errors import ToolError
from countermand.saga.model.masking import masked_json, masked_refusal
from countermand.saga.model.serialization import EXACT_VALUE, map_texts, well_formed_texts
from countermand.saga.model.sizes import json_bytes, over_limit
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.tools.results import ResultSerializer

_LONGEST_TEXT = 1000
_MAX_ATTRIBUTE_BYTES = 10_000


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
        attributes: JsonObject = {"args": _masked_text(str(self.raised))}
        # Unless its class has a text of its own, an error's text follows from its arguments, which may be a body.
        has_own_text = type(self.raised).__str__ is not BaseException.__str__
        arguments = {} if has_own_text else {"args": list(self.raised.args)}
        for name, value in {**arguments, **vars(self.raised)}.items():
            with suppress(ValueError):
                attributes[name] = _storable(name, value)
        response = _status_and_body(vars(self.raised).get("response"))
        return RefusalForm(raised=_name_of(type(self.raised)), attributes=attributes, response=response)


@dataclass(frozen=True)
class RecordedResponse:
    """Stands in for the HTTP response of a rebuilt error, under the names that httpx and requests share."""

    status_code: int
    text: str

    def json(self) -> JsonValue:
        """Parse the body."""
        return json.loads(self.text)


def _status_and_body(response: object) -> tuple[int, str] | None:
    """What may be stored of an HTTP response; None for any other value. Its request has the caller's credentials."""
    status = getattr(response, "status_code", None)
    content = _received_body(response)
    if not isinstance(status, int) or not isinstance(content, bytes):
        return None
    try:
        return status, json.dumps(_storable("body", json.loads(content)), ensure_ascii=False)
    except ValueError, RecursionError:
        return status, _masked_text(content.decode(errors="replace"))


def _received_body(response: object) -> object:
    """The body of an HTTP response, if that needs no wait for the network; otherwise None."""
    # requests would read a stream that is still open. httpx raises ``ResponseNotRead``, which is a ``RuntimeError``.
    with suppress(RuntimeError, OSError):
        if getattr(getattr(response, "raw", None), "closed", True):
            return getattr(response, "content", None)
    return None


def _storable(name: str, value: object) -> JsonValue:
    """An attribute with its secrets masked. Raises ``ValueError`` if it is no JSON, or too large."""
    plain = well_formed_texts(JSON_OBJECT.validate_python({name: value})[name])
    masked = masked_json(map_texts(plain, _masked_text), name)
    if too_large := over_limit(name, json_bytes(masked), _MAX_ATTRIBUTE_BYTES):
        raise ValueError(too_large)
    return masked


def _masked_text(text: str) -> str:
    return masked_refusal(text[:_LONGEST_TEXT])


def error_in_form(form: RefusalForm) -> Exception | None:
    """Rebuild a stored error, if this process has its class. Nothing is imported, and no constructor runs."""
    # The code that gets the error may change its attributes.
    attributes = deepcopy(form.attributes)
    args = attributes.pop("args", "")
    response = {"response": RecordedResponse(*form.response)} if form.response else {}
    for kind in _descendants(Exception):
        if _name_of(kind) == form.raised:
            with suppress(TypeError):  # Some built-in classes need arguments.
                error = kind.__new__(kind)
                error.args = tuple(args) if isinstance(args, list) else (args,)
                vars(error).update(attributes, **response)
                return error
    return None


def _descendants(kind: type[Exception]) -> Iterator[type[Exception]]:
    """A class and its subclasses. Of two with one name, the later definition comes first."""
    yield kind
    for subclass in reversed(kind.__subclasses__()):
        yield from _descendants(subclass)


def _name_of(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
