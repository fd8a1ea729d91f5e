"""Writes the code that a user can paste.

What only the author knows is a blank in angle brackets. It is never inside of a text, so it is a syntax error until it
is filled in.
"""

import json
from collections.abc import Collection, Mapping
from typing import Any, cast

from countermand.testing.review.inventory import ReviewedTool

SUCCESS = "success=lambda call: <whether call.result shows the effect>,"
PROBE = "probe=lambda call: Matches(<{id: result} of all uncancelled effects with call.args>),"
UNDO_SUCCESS = "undo_success=lambda call: <whether call.undo_result shows the undo>,"
UNDOABLE = "undoable=lambda call: <whether it may still be undone>,"
ALTERNATIVES = "alternatives=[<names of the arguments that may change>],"
ONCE_PER = 'once_per=<required arguments, such as "{args.email}:{args.day}">,'
PRINCIPAL = "principal=lambda runtime: Principal(user=<from runtime.context, or get_config()>),"
ON_INTERRUPT = 'on_interrupt=<"commit" or "hold">,'

READ_TEMPLATE = ("# (a) It only reads, or calls a subagent. In wrap:", "reads=[<names>],")
WRITE_TEMPLATES = (
    "# (b) It creates something, or changes a counter:",
    "@compensable(",
    "    undo=lambda call: <remove the effect; raise on failure, else return None>,",
    f"    {SUCCESS}",
    "    refusals=[<error classes, and tests of call.result, that never follow the write>],",
    f"    {PROBE}",
    ")",
    "# (c) It changes, cancels or deletes one object:",
    "@restorable(",
    "    read=lambda call: <the object's fields as a dict, or None>,",
    "    write=lambda call: <set the fields in call.value>,",
    "    sets=lambda call: <a dict of every field that the call changes; None if it deletes>,",
    '    locks=<the object\'s name, such as "order:{args.order_id}">,',
    ")",
    "# (d) It has no undo, like an e-mail. It is sent once the run has succeeded:",
    '@irreversible(approval="never", outbox=True, success=<as in b>, probe=<as in b>)',
)


def literal(value: object) -> str:
    """A text, or a list of texts, as Python with double quotes."""
    return json.dumps(value, ensure_ascii=False)


def sets(tool: ReviewedTool) -> str:
    """``sets`` with the fields that the tool's calls have overwritten; empty unless that is all that they did."""
    writes = [call for call in tool.calls if call.changes]
    if not writes or not all(call.overwritten for call in writes):
        return ""
    pairs: list[str] = []
    for name in dict.fromkeys(name for call in writes for name in call.overwritten or ()):
        # Only an argument that each call has stored there says what another call would store.
        stored = [(call.args, (call.overwritten or {}).get(name)) for call in writes]
        sources = [
            each for each in writes[0].args if all(new is not None and new == args.get(each) for args, new in stored)
        ]
        value = f"call.args[{literal(sources[0])}]" if len(sources) == 1 else "<its new value>"
        pairs.append(f"{literal(name)}: {value}")
    return f"sets=lambda call: {{{', '.join(pairs)}}},"


def once_per(tool: ReviewedTool, unsteady: Collection[str], *, has_principal: bool) -> str:
    """``once_per`` with the arguments that every call has; empty if these can't identify a repeat.

    A call that lacks one of the values is never taken for a repeat, and neither is one in which a value differs.
    """
    required = tool.schema.get("required", ())
    names = [name for name, each in tool.arguments.items() if name in required or _has_value(each.get("default"))]
    for name in names:
        is_always_given = all(_has_value(call.args[name]) for call in tool.calls if name in call.args)
        # Without this argument, the line would take different orders for the same.
        if name in unsteady or not (name.isidentifier() and is_always_given and _is_one_value(tool.arguments[name])):
            return ""
    user = ["{principal.user}"] if has_principal else []
    return f"once_per={literal(':'.join([*user, *(f'{{args.{name}}}' for name in names)]))}," if names else ""


def _has_value(value: object) -> bool:
    return value not in (None, "", [], {})


def _is_one_value(schema: Mapping[str, Any]) -> bool:
    """Whether an argument is always a text, a number or a flag."""
    kinds: set[str] = set()
    for choice in schema.get("anyOf", [schema]):
        kind = choice.get("type")
        kinds.update(cast("list[str]", kind) if isinstance(kind, list) else [kind])
    return kinds <= {"string", "integer", "number", "boolean"}
