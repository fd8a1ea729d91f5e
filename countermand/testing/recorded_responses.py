"""Serves recorded responses to a graph's chat models, so that a replay or a check needs no provider.

The responses are served through LangChain's LLM cache, its public hook for stubbing any chat model. An ordinary cache
looks for an equal prompt, but the prompts of two runs differ. Suppose that ``book`` returned the id 41 in the recorded
run, and the model then called ``pay(booking=41)``. Now ``book`` returns 42. So this cache picks the unused response
that fits best, learns from the two prompts that 41 has become 42, and returns ``pay(booking=42)``.
"""

import gc
import json
import threading
from collections.abc import Generator, Iterable, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple, cast, override

from langchain_core.caches import BaseCache
from langchain_core.globals import get_llm_cache, set_llm_cache
from langchain_core.language_models import BaseChatModel
from langchain_core.outputs import ChatGeneration, Generation
from langchain_core.runnables import ensure_config
from pydantic import JsonValue

from countermand.agents.langgraph.transaction.run_recorder import (
    RecordedError,
    RecordedModelCall,
    new_messages,
    node_path,
    recorded_response,
)
from countermand.saga.model.errors import ToolError
from countermand.saga.model.masking import SECRET, masked_for_file
from countermand.saga.model.serialization import map_leaves
from countermand.saga.model.types import JsonObject
from countermand.testing.generated_values import GeneratedValueMap

_PLACEHOLDER = "secret_left_out"
"""Takes the place of a masked argument, since the mask's brackets and spaces would fail the pattern of most tokens."""


class CallNotRecorded(Exception):
    """The graph made a call that is not in the recording."""


class ArgumentOverride(NamedTuple):
    """A value that a model's call of a tool gets in place of its recorded argument."""

    tool: str
    argument: str
    value: JsonValue


class _ModelCallMismatch(NamedTuple):
    """How a recorded model call differs from the current one. As a sort key, the first field counts most."""

    follows_other_tool_calls: bool
    in_other_node: bool
    has_other_text: bool


class RecordedResponseCache(BaseCache):
    """An LLM cache that returns each recorded response once, updated with the ids and times of the current run.

    Calls are matched by their ``after``: the messages that have followed the model's previous response, which are
    mostly the results of tools.

    Args:
        masks: Whether the recorded calls come from a file, in which secrets are masked. Those that ``check`` keeps in
            memory are not: if a tool returns a new session token in each run, only the real texts show its replacement.

    Attributes:
        recorded: What the real model has answered since ``load``.
        looked_up: The model calls that were looked up since then.
    """

    def __init__(self, *, masks: bool) -> None:
        self._is_masked = masks
        self._lock = threading.Lock()
        self.restart(GeneratedValueMap())
        self.load(())

    def restart(self, replacements: GeneratedValueMap, override: ArgumentOverride | None = None) -> None:
        """Begin a conversation. With an ``override``, no response follows the first call of its tool."""
        self._replacements = replacements
        self._override = override

    def load(self, calls: Iterable[RecordedModelCall] | None) -> None:
        """Serve the responses to a user's message; with None, ask the real model and record its responses."""
        self.recorded: list[RecordedModelCall] = []
        self.looked_up: list[RecordedModelCall] = []
        self._is_recording = calls is None
        self._unused = list(calls or ())

    @override
    def clear(self, **kwargs: Any) -> None:
        """Discard the unused responses, as after a fault: they refer to results that the graph has not received."""
        self._unused = []

    @contextmanager
    def installed(self) -> Generator[None]:
        """Install this as the cache of all chat models, and turn off streaming and own caches, which bypass it."""
        with ExitStack() as stack:
            stack.callback(set_llm_cache, get_llm_cache())
            set_llm_cache(self)
            for model in _chat_models_in_process():
                stack.enter_context(replacing(model, "disable_streaming", value=True))
                stack.enter_context(replacing(model, "cache", None))
                if getattr(model, "streaming", False):
                    # OpenAI's client would still ask for a stream, and not read it.
                    stack.enter_context(replacing(model, "streaming", value=False))
            yield

    @override
    def lookup(self, prompt: str, llm_string: str) -> Sequence[Generation] | None:
        if self._is_recording:
            # After a miss, LangChain asks the real model, and passes its response to ``update``.
            return None

        current = self._call_of(prompt)
        with self._lock:
            self.looked_up.append(current)
            recorded = self._take_best_match(current)
            for old, new in zip(recorded.after, current.after, strict=False):
                if old.tool == new.tool:
                    self._replacements.learn(old.text, new.text, old.tool)
            if recorded.error is not None:
                raise error_of(recorded.error)
            response = self._replacements.apply_to_response(recorded.answer or {})

        for call in response.tool_calls:
            call["args"] = cast("JsonObject", map_leaves(call["args"], _placeholder_if_secret))
            if self._override is not None and call["name"] == self._override.tool:
                call["args"][self._override.argument] = self._override.value
                self._override = None
                self.clear()
        if response.usage_metadata is None:
            # LangChain would add a usage with only a cost, which fails to serialize if a tool takes the graph's state.
            response.usage_metadata = {"input_tokens": 0, "output_tokens": 0, "total_tokens": 0}
        return [ChatGeneration(message=response)]

    @override
    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        response = recorded_response(cast("ChatGeneration", return_val[0]).message)
        self.recorded.append(self._call_of(prompt).model_copy(update={"answer": response}))

    def _call_of(self, prompt: str) -> RecordedModelCall:
        """Describe the model call that is being made. LangChain passes its messages as serialized JSON."""
        messages = [message["kwargs"] for message in json.loads(prompt)]
        node = node_path(ensure_config().get("metadata", {}))
        return RecordedModelCall(node=node, after=new_messages(messages, masks=self._is_masked))

    def _take_best_match(self, current: RecordedModelCall) -> RecordedModelCall:
        """Use up the recorded call that is most like the current one. Raises ``CallNotRecorded`` if none is left.

        The next recorded call is not always the right one, since parallel nodes call their models in any order.
        """
        if not self._unused:
            raise CallNotRecorded("the recording has no further response of the model")

        best = min(self._unused, key=lambda recorded: self._mismatch(recorded, current))
        self._unused.remove(best)
        return best

    def _mismatch(self, recorded: RecordedModelCall, current: RecordedModelCall) -> _ModelCallMismatch:
        recorded_call_ids, recorded_text = _what_precedes(recorded)
        current_call_ids, current_text = _what_precedes(current)
        return _ModelCallMismatch(
            follows_other_tool_calls=recorded_call_ids != current_call_ids,
            in_other_node=recorded.node != current.node,
            has_other_text=not self._replacements.matches(recorded_text, current_text),
        )


def _what_precedes(call: RecordedModelCall) -> tuple[Sequence[object], str]:
    """The ids of the tool calls whose results a model call has read, and the text of all its new messages."""
    return [message.call for message in call.after], "\n".join(message.text for message in call.after)


def _placeholder_if_secret(name: str, argument: JsonValue) -> JsonValue:
    """Replace a masked secret in a tool call's arguments by ``_PLACEHOLDER``, so that it passes validation.

    Only a field whose name marks it as a secret gets the placeholder. Such a field is masked again when the new call is
    recorded, so the new call still matches the bundle.
    """
    if argument == SECRET and masked_for_file(_PLACEHOLDER, name) == SECRET:
        return _PLACEHOLDER
    return argument


def _chat_models_in_process() -> list[BaseChatModel]:
    """Find every chat model that exists in this process, by asking the garbage collector.

    No public hook can do this job. A model bypasses LangChain's cache if it is called with ``stream()`` or has its own
    ``cache=``, and only the model's fields can prevent that. A graph does not reveal the models that its nodes use. A
    callback can't refuse these calls either: it gets the same arguments as for a call that the cache will serve.
    """
    # isinstance() would read ``__class__``, which runs the code of any lazy proxy among the objects.
    return [found for found in gc.get_objects() if BaseChatModel in type(found).__mro__]


@contextmanager
def replacing(target: object, name: str, value: object) -> Generator[None]:
    """Temporarily set an attribute on one object, as pytest's ``monkeypatch`` does."""
    attributes = vars(target)
    had_own_value = name in attributes
    own_value = attributes.get(name)
    attributes[name] = value
    try:
        yield
    finally:
        del attributes[name]
        if had_own_value:
            attributes[name] = own_value


# The errors that models and tools have raised in the recorded run.


def error_of(recorded: RecordedError) -> Exception:
    """Rebuild a recorded error with its causes, so that the same ``except`` clauses catch it."""
    error = _exception_of(recorded)
    if recorded.cause is not None:
        error.__cause__ = error_of(recorded.cause)
    elif recorded.unanswered:
        # A timeout or a broken connection was behind the error, so the call's outcome was unknown. A timeout as the
        # cause makes the saga reach the same conclusion now.
        error.__cause__ = TimeoutError("as in the recorded run")
    return error


def _exception_of(recorded: RecordedError) -> Exception:
    """Create an exception of the recorded class, or of a subclass with the same name."""
    original = _loaded_exception_class(recorded.type)
    if issubclass(original, ToolError):
        # Countermand's own errors need only a message.
        return original(recorded.message)

    # The class's constructor may need objects that were not recorded, such as a response. A subclass skips it.
    members: dict[str, object] = {"__init__": Exception.__init__, "__str__": Exception.__str__, "__module__": __name__}
    if recorded.status is not None:
        members["status_code"] = recorded.status
    name = recorded.type.rpartition(".")[2]
    try:
        return type(name, (original,), members)(recorded.message)
    except TypeError:
        # The class allows no subclass, or its ``__new__`` needs other arguments.
        return type(name, (Exception,), members)(recorded.message)


def _loaded_exception_class(full_name: str) -> type[Exception]:
    """Find an exception class by its module and name, or else return ``Exception``.

    No module is imported, because the name comes from a file, and stored data must not choose the code that runs.
    """
    candidates: list[type[Exception]] = [Exception]
    while candidates:
        candidate = candidates.pop(0)
        if f"{candidate.__module__}.{candidate.__qualname__}" == full_name:
            return candidate
        candidates += candidate.__subclasses__()
    return Exception
