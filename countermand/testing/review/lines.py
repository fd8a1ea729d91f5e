"""Writes the code that a user can paste, with a tool's real name, arguments, errors and words.

Where only the author can write a function, the code calls one that does not exist yet, such as ``undo_book``. The next
review then reports that name as undefined.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from types import ModuleType
from typing import Any, cast

from langgraph.types import Command

from countermand.testing.review.inventory import ReviewedTool
from countermand.testing.review.outcomes import UNKNOWN, Returned
from countermand.tools.type_hints import hints_of

_MOST_ARGUMENTS = 3
"""With more arguments than this, a suggested function gets ``**call.args``."""

_ID = re.compile(r"(^|_)(id|no|number|ref|reference)$|Id$")

_SHORTEST_WORDS = 4
_LONGEST_WORDS = 40
_WIDTH = 100


def literal(value: object) -> str:
    """A text, or a list or dict of texts, as Python with double quotes."""
    return json.dumps(value, ensure_ascii=False)


def decorator(tool: ReviewedTool) -> list[str]:
    """The declaration that an undeclared tool probably needs, after any imports of its errors."""
    if tool.likely_kind == "restorable":
        options = restorable_options(tool)
    elif tool.likely_kind == "irreversible":
        options = ['approval="never"', "outbox=True"]
    else:
        options = [f"undo=lambda call: {_call('undo', tool, 'call.result')}"]
    options += judging_options(tool)

    lines = [f"{tool.likely_kind}(", *as_arguments(options, indent="    "), ")"]
    if tool.place:
        lines[0] = f"@{lines[0]}"
    else:
        # The tool is a library's, or an MCP server's, so there is no ``def`` to decorate.
        variable = _identifier(tool.name)
        lines[0] = f"{variable} = {lines[0]}"
        lines[-1] = f")({variable})"
    return [*imports_for(tool, tool.outcomes.errors), *lines]


def as_arguments(options: Sequence[str], indent: str = "") -> list[str]:
    """One line for each keyword argument, or several if it has line breaks."""
    return [indent + line for option in options for line in f"{option},".split("\n")]


def restorable_options(tool: ReviewedTool) -> list[str]:
    """The options of an update. Its object is named by the arguments that look like ids, or else by the first."""
    names = list(tool.arguments)
    ids = [name for name in names if _ID.search(name) and not name.startswith("new")]
    keys = (ids or names)[:1]
    noun = "_".join(_identifier(tool.name).split("_")[1:]) or "object"
    # Tools that change one object must give it one name, and they are more likely to share its id than their nouns.
    owner = re.fullmatch(r"(.+?)_?(id|Id)", "".join(keys))
    lock = literal(":".join([owner[1] if owner else noun, *_fields(keys)]))
    if any(tool.arguments[name].get("type") == "object" or "$ref" in tool.arguments[name] for name in keys):
        # The id is a field of this argument. A template would take one lock for each key, which all calls share.
        lock = f'lambda call: "{noun}:" + str(id_of_{noun}({_argument(keys[0])}))'
    return [
        f"read=lambda call: read_{noun}_fields({', '.join(map(_argument, keys))})",
        f"write=lambda call: write_{noun}_fields({', '.join([*map(_argument, keys), 'call.value'])})",
        f"sets=lambda call: {_fields_set(tool, [name for name in names if name not in keys])}",
        f"locks={lock}",
    ]


def _fields_set(tool: ReviewedTool, arguments: Sequence[str]) -> str:
    if re.match("delete|remove", tool.name):
        return "None"
    if not arguments:
        return f"fields_set_by_{_identifier(tool.name)}(call)"
    if any(tool.arguments[name].get("default", "") is None for name in arguments):
        return f"{{name: call.args[name] for name in {literal(arguments)} if call.args[name] is not None}}"
    pairs = [f"{literal(name.removeprefix('new_'))}: {_argument(name)}" for name in arguments]
    return f"{{{', '.join(pairs)}}}"


def judging_options(tool: ReviewedTool) -> list[str]:
    """``success=`` and ``refusals=``, as far as the tool's source shows what they should be."""
    outcomes = tool.outcomes
    tests = [_test_of_success(each, outcomes.failures) for each in outcomes.successes]
    refusals = [*spelled(tool, outcomes.errors), *refusal_tests(tool, outcomes.failures)]
    options: list[str] = []
    if tests and all(tests):
        options.append(f"success=lambda call: {' or '.join(dict.fromkeys(tests))}")
    elif may_return_unseen_text(tool) or len(refusal_tests(tool, outcomes.failures)) < len(outcomes.failures):
        # ``refusals`` alone could let a failure pass for a success.
        options.append(success_option(tool))
    return [*options, listed("refusals", refusals)]


def may_return_unseen_text(tool: ReviewedTool) -> bool:
    """Whether a tool may return a text that its source does not show, such as another tool's error."""
    if not tool.place:
        return True
    return tool.outcomes.has_unseen_result and hints_of(tool.code.functions[0]).get("return", str) is str


def success_option(tool: ReviewedTool) -> str:
    """A function that says whether a result is a success."""
    return f"success=lambda call: {_identifier(tool.name)}_succeeded(call.result)"


def undo_success(tool: ReviewedTool) -> str:
    """A function that says whether an undo has worked."""
    return f"undo_success=lambda call: {_identifier(tool.name)}_was_undone(call.undo_result)"


def listed(option: str, members: Sequence[str]) -> str:
    """A keyword argument with a list, on several lines if it is long."""
    one_line = f"{option}=[{', '.join(members)}]"
    if len(one_line) <= _WIDTH:
        return one_line
    return "\n".join([f"{option}=[", *as_arguments(members, indent="    "), "]"])


def refusal_tests(tool: ReviewedTool, failures: Sequence[Returned]) -> list[str]:
    """A function for each of these failures that has words of its own, and can't follow the write."""
    outcomes = tool.outcomes
    others = [*outcomes.successes, *(each for each in outcomes.failures if each.may_follow_write)]
    tests: list[str] = []
    for failure in failures:
        if failure.sample is False and not failure.may_follow_write:
            tests.append("lambda call: call.result is False")
        elif words := _own_words(failure, others):
            tests.append(f"lambda call: {literal(words)} in {_as_text(tool)}")
    return list(dict.fromkeys(tests))


def _as_text(tool: ReviewedTool) -> str:
    returned = [*tool.outcomes.successes, *tool.outcomes.failures]
    is_always_text = all(isinstance(each.sample, str) and each.words for each in returned)
    return "call.result" if is_always_text else "str(call.result)"


def _test_of_success(success: Returned, failures: Sequence[Returned]) -> str:
    """An expression that holds for this result and for none of the failures; empty if there is none."""
    if success.sample is True:
        return "call.result is True"
    if success.fields:
        return _test_of_fields(success.fields, [each.fields for each in failures])
    words = _own_words(success, failures)
    if words and not isinstance(success.sample, str):
        message = 'call.result.update["messages"][-1]' if isinstance(success.sample, Command) else "call.result"
        return f"{literal(words)} in {message}.text"
    if words and str(success.sample).startswith(words):
        return f"call.result.startswith({literal(words)})"
    return words and f"{literal(words)} in call.result"


def _test_of_fields(success: Mapping[str, object], failures: Sequence[Mapping[str, object]]) -> str:
    for name, value in success.items():
        is_constant = UNKNOWN not in str(value)
        if is_constant and all(each.get(name) != value for each in failures):
            return f"call.result[{literal(name)}] == {literal(value) if type(value) is str else value}"
    own = [name for name in success if all(name not in each for each in failures)]
    return f"{literal(own[0])} in call.result.keys()" if own else ""


def _own_words(returned: Returned, others: Sequence[Returned]) -> str:
    """The longest literal part of a result that none of the others has; empty if there is none."""
    # Quotes and line breaks are escaped in JSON, and in the ``str`` of a dict.
    parts = [part.strip(" .,:(") for text in returned.words for part in re.split(r"[\n\"\\]", text)]
    shortened = [part if len(part) <= _LONGEST_WORDS else part[:_LONGEST_WORDS].rsplit(" ", 1)[0] for part in parts]
    own = [part for part in shortened if all(part not in str(other.sample) for other in others)]
    longest = max(own, key=len, default="")
    return longest if len(longest) >= _SHORTEST_WORDS else ""


def alternatives(tool: ReviewedTool) -> str:
    """``alternatives`` with the arguments that a correction usually changes. Too few only cause a rollback."""
    usual = r"(^|_)(at|time|slot|hour|start|end|size|quantity|qty|count|seat|room|hotel)(_|$)|time$"
    return f"alternatives={literal([name for name in tool.arguments if re.search(usual, name)])}"


def pause_mode(node: str) -> str:
    """The likely meaning of a node's interrupt. In doubt it commits, which keeps what the plain graph would keep."""
    return "hold" if re.search("confirm|approv|review", node, re.IGNORECASE) else "commit"


def probe(tool: ReviewedTool) -> str:
    """A probe by the call's values."""
    return f"probe=lambda call: Matches({_call('find_effects_of', tool)})"


def once_per(tool: ReviewedTool, *, has_principal: bool) -> str:
    """``once_per`` with all arguments that are single values; empty if there is none."""
    fields = _fields([name for name, schema in tool.arguments.items() if _is_single_value(schema)])
    user = ["{principal.user}"] if has_principal else []
    return f"once_per={literal(':'.join([*user, *fields]))}" if fields else ""


def _is_single_value(schema: Mapping[str, Any]) -> bool:
    """Whether an argument is a text or a number, also an optional one: that may be what names the customer."""
    kinds: set[str] = set()
    for choice in schema.get("anyOf", [schema]):
        kind = choice.get("type")
        kinds.update(cast("list[str]", kind) if isinstance(kind, list) else [kind])
    kinds.discard("null")
    return bool(kinds) and kinds <= {"string", "integer", "number"}


def undoable(tool: ReviewedTool) -> str:
    """A function that says whether an effect may still be undone."""
    return f"undoable=lambda call: may_undo_{_identifier(tool.name)}(call.result)"


def spelled(tool: ReviewedTool, errors: Sequence[type]) -> list[str]:
    """The names of exception classes in a tool's module, once ``imports_for`` are added."""
    return [_name_in(_namespace_of(tool), kind) or kind.__name__ for kind in errors]


def imports_for(tool: ReviewedTool, errors: Sequence[type]) -> Iterator[str]:
    """The imports of the exception classes that a tool's module can't name yet."""
    for kind in errors:
        if not _name_in(_namespace_of(tool), kind):
            yield f"from {kind.__module__} import {kind.__name__}"


def _namespace_of(tool: ReviewedTool) -> Mapping[str, object]:
    return tool.code.functions[0].__globals__


def _name_in(namespace: Mapping[str, object], kind: type) -> str:
    if kind.__module__ == "builtins":
        return kind.__name__
    for name, value in namespace.items():
        if value is kind:
            return name
        if type(value) is ModuleType and vars(value).get(kind.__name__) is kind:
            return f"{name}.{kind.__name__}"
    return ""


def _call(verb: str, tool: ReviewedTool, *first: str) -> str:
    arguments = [*map(_argument, tool.arguments)] if len(tool.arguments) <= _MOST_ARGUMENTS else ["**call.args"]
    return f"{verb}_{_identifier(tool.name)}({', '.join([*first, *arguments])})"


def _argument(name: str) -> str:
    return f"call.args[{literal(name)}]"


def _fields(names: Sequence[str]) -> list[str]:
    return [f"{{args.{name}}}" for name in names]


def _identifier(name: str) -> str:
    return re.sub(r"\W", "_", name)
