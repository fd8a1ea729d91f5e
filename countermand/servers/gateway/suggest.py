"""Proposes how the tools of a server could be undone, by their names and schemas, for a person to check."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import mcp_types
import yaml
from pydantic import ValidationError

from countermand.saga.model.idempotency_keys import is_key, is_original_key
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.servers.gateway.catalogue import CONTROLS, check
from countermand.servers.gateway.config import ServerConfig
from countermand.servers.gateway.restoring.presets import PRESETS
from countermand.servers.gateway.rules import PresetName, Rule

_OPPOSITES = {
    "create": ("delete", "remove", "destroy", "close"),
    "add": ("remove", "delete"),
    "insert": ("delete", "remove"),
    "upload": ("delete", "remove"),
    "make": ("remove", "delete"),
    "reserve": ("release", "cancel"),
    "hold": ("release", "void"),
    "book": ("cancel", "unbook"),
    "order": ("cancel",),
    "place": ("cancel",),
    "schedule": ("cancel", "unschedule"),
    "open": ("close",),
    "start": ("stop",),
    "launch": ("terminate", "stop"),
    "provision": ("deprovision", "destroy", "terminate"),
    "register": ("unregister", "deregister"),
    "charge": ("refund",),
    "pay": ("refund",),
    "capture": ("refund",),
    "authorize": ("void", "release"),
    "grant": ("revoke",),
    "attach": ("detach",),
    "link": ("unlink",),
    "enable": ("disable",),
    "lock": ("unlock",),
    "assign": ("unassign",),
    "subscribe": ("unsubscribe",),
    "archive": ("unarchive", "restore"),
}
"""Verbs, each with those that undo it; the best one first."""

_WRITES = {"write", "set", "update", "put", "edit", "replace", "change"}
_MOVES = {"move", "rename"}
_SWAPPED = (("source", "destination"), ("from", "to"), ("old", "new"), ("src", "dst"))


@dataclass(frozen=True)
class Proposal:
    """What a person should check: rules, each with its reason, and why the other tools have none."""

    rules: list[tuple[Rule, str]] = field(default_factory=list[tuple[Rule, str]])
    preset: PresetName | None = None
    needs_prefix: bool = False
    unpaired: dict[str, str] = field(default_factory=dict[str, str])


def propose(listed: Iterable[mcp_types.Tool], server_name: str = "") -> Proposal:
    """Choose the preset of a known server. For any other, guess an undo for each tool without ``readOnlyHint``."""
    listing = {tool.name: tool for tool in listed}
    tools = {name: _Described(tool) for name, tool in listing.items()}
    known: list[PresetName] = [
        name for name, preset in PRESETS.items() if preset.server == server_name and preset.tools.keys() <= tools.keys()
    ]
    proposal = Proposal(preset=known[0] if known else None, needs_prefix=not tools.keys().isdisjoint(CONTROLS))
    undone_by = set[str]()
    for tool in tools.values():
        if tool.tool.annotations is not None and tool.tool.annotations.read_only_hint:
            continue
        if proposal.preset and tool.name in PRESETS[proposal.preset].tools:
            continue
        try:
            rule, reason = (None, "no tool undoes it") if proposal.preset else _rule_for(tool, tools)
        except ValidationError:
            rule, reason = None, "a reference can't name its arguments"
        if rule is None:
            proposal.unpaired[tool.name] = reason
            continue
        problems = list(check(ServerConfig(url="-", tools=(rule,)).rule("-", tool.name, read_only=False), listing))
        if problems:
            proposal.unpaired[tool.name] = problems[0]
            continue
        proposal.rules.append((rule, reason))
        if rule.undo is not None and rule.undo.tool != tool.name:
            undone_by.add(rule.undo.tool)
    for name in undone_by & proposal.unpaired.keys():
        proposal.unpaired[name] = "it undoes another tool; a direct call of it can't be undone"
    return proposal


def as_yaml(server: ServerConfig, proposal: Proposal) -> str:
    """A ``gateway.yaml`` that is safe as it is: guesses are comments until a person enables them."""
    name = _server_name(server)
    chosen = server.model_copy(
        update={"preset": proposal.preset, "prefix": f"{name}_" if proposal.needs_prefix else ""}
    )
    lines = _yaml({"servers": {name: chosen.model_dump(mode="json", exclude_defaults=True)}}, inline=False)
    comments: list[str] = []
    if proposal.preset == "filesystem":
        comments.append("trash: FOLDER  # lets the undo take new files away; the server must be able to write there")
    if proposal.rules:
        comments += ["# Guesses from names and schemas, which may mislead. Test each before you enable it.", "tools:"]
    for rule, reason in proposal.rules:
        comments += [
            f"  # {reason}",
            *(f"  {line}" for line in _yaml([rule.model_dump(mode="json", exclude_defaults=True)])),
        ]
    if proposal.unpaired:
        comments.append("# A person must approve each call of these. If one only reads, give it effect: read.")
        comments += [f"#   {tool}: {reason}" for tool, reason in proposal.unpaired.items()]
    # A server chooses the names of its tools, and a line break in one would end the comment.
    lines += [f"    # {''.join(filter(str.isprintable, comment))}" for comment in comments]
    return "\n".join(lines) + "\n"


def _yaml(value: object, *, inline: bool = True) -> list[str]:
    return yaml.safe_dump(value, sort_keys=False, default_flow_style=None if inline else False, width=200).splitlines()


def _server_name(server: ServerConfig) -> str:
    """A name from the server's package or host: ``@modelcontextprotocol/server-filesystem`` is ``filesystem``."""
    words = [server.url.partition("://")[2]] if server.url else [server.command or "", *server.args]
    named = next((word for word in words if re.search(r"server|mcp", word)), words[0])
    last = re.split(r"[/:]", named)[0 if server.url else -1]
    return re.sub(r"[^A-Za-z0-9]+", "-", re.sub(r"@.*|mcp|server", "", last)).strip("-")[:32] or "server"


class _Described:
    """A tool with what its name and its schemas say."""

    def __init__(self, tool: mcp_types.Tool) -> None:
        self.tool, self.name = tool, tool.name
        words = [word.lower() for word in re.findall(r"[A-Z]?[a-z0-9]+|[A-Z]+", tool.name)]
        self.words = [word.removesuffix("s") for word in words]
        schema = JSON_OBJECT.validate_python(tool.input_schema)
        self.args = list(_properties(schema))
        self.types = {name: field.get("type") for name, field in _properties(schema).items() if isinstance(field, dict)}
        required = schema.get("required")
        self.required = [str(name) for name in required] if isinstance(required, list) else []
        self.results = list(_properties(JSON_OBJECT.validate_python(tool.output_schema or {})))

    def verb(self, verbs: Iterable[str]) -> str | None:
        """The first of these verbs in its name."""
        return next((verb for verb in verbs if verb.removesuffix("s") in self.words), None)

    def about(self, verb: str) -> set[str]:
        """The words of its name without a verb."""
        return {word for word in self.words if word != verb.removesuffix("s")}


def _properties(schema: JsonObject) -> JsonObject:
    properties = schema.get("properties")
    return properties if isinstance(properties, dict) else {}


def _rule_for(tool: _Described, tools: dict[str, _Described]) -> tuple[Rule | None, str]:
    """A rule and its reason; without a rule, why there is none."""
    if tool.verb(_MOVES) and (swapped := _swapped(tool)):
        return _rule(tool, {"tool": tool.name, "args": swapped}), "undone by moving it back"
    if (verb := tool.verb(_WRITES)) and (restoring := _restored(tool, verb, list(tools.values()))):
        return restoring
    if verb := tool.verb(_OPPOSITES):
        reason = ""
        for other in _opposites(tool, verb, tools):
            args, missing = _undo_args(tool, other)
            if not missing:
                unsure = " (a guess: its server does not describe its results)" if _is_guess(tool, args) else ""
                return _rule(tool, {"tool": other.name, "args": args}), f"undone by {other.name}{unsure}"
            reason = reason or f"{other.name} might undo it, but needs {', '.join(missing)}, which its result lacks"
        return None, reason or "no tool found that undoes it"
    return None, "no tool found that undoes it"


def _rule(tool: _Described, undo: JsonObject, **more: object) -> Rule:
    key = next((name for name in tool.args if is_key(name)), None)
    return Rule.model_validate({"do": tool.name, "undo": undo, "key": key, **more})


def _opposites(tool: _Described, verb: str, tools: dict[str, _Described]) -> Iterator[_Described]:
    for opposite in _OPPOSITES[verb]:
        for other in tools.values():
            if other is not tool and opposite in other.words and _same_thing(tool.about(verb), other.about(opposite)):
                yield other


def _same_thing(words: set[str], other: set[str]) -> bool:
    return bool(words & other) or not words or not other


def _undo_args(tool: _Described, undo: _Described) -> tuple[JsonObject, list[str]]:
    """The arguments of an undo, and those for which nothing was found."""
    args: JsonObject = {}
    missing: list[str] = []
    for name in undo.required or undo.args[:1]:
        identifier = name == "id" or name.endswith(("_id", "Id"))
        result = next((result for result in tool.results if result == name or (identifier and result == "id")), None)
        if is_original_key(name) or (is_key(name) and any(map(is_key, tool.args))):
            args[name] = "$.key" if is_original_key(name) else "$.undo_key"
        elif result is not None:
            args[name] = f"$.result.{result}"
        elif name in tool.args:
            args[name] = f"$.args.{name}"
        elif identifier and not tool.results:
            args[name] = f"$.result.{name}"
        else:
            missing.append(name)
    return args, missing


def _is_guess(tool: _Described, args: JsonObject) -> bool:
    return not tool.results and any(str(value).startswith("$.result") for value in args.values())


def _swapped(tool: _Described) -> JsonObject | None:
    """The arguments that move a thing back."""
    for source, target in _SWAPPED:
        names = [next((name for name in tool.args if word in name.lower()), None) for word in (source, target)]
        if None not in names and names[0] != names[1]:
            back = {str(names[0]): str(names[1]), str(names[1]): str(names[0])}
            return {name: f"$.args.{back.get(name, name)}" for name in tool.required}
    return None


def _restored(tool: _Described, verb: str, tools: list[_Described]) -> tuple[Rule, str] | None:
    """A rule that reads the old value first, and writes it back with the same tool or one that writes all of it."""
    about = tool.about(verb)
    readers = [other for other in tools if (read := other.verb(("read", "get"))) and about & other.about(read)]
    writers = [other for other in tools if (write := other.verb(_WRITES)) and about & other.about(write)]
    for reader in readers:
        if not reader.required or not set(reader.required) <= set(tool.args):
            continue
        identifying: JsonObject = {name: f"$.args.{name}" for name in reader.required}
        for writer in sorted(writers, key=lambda writer: writer is not tool):
            old = _old_values([name for name in writer.required if name not in identifying], reader, writer)
            if old is not None and set(identifying) <= set(writer.args):
                undo: JsonObject = {"tool": writer.name, "args": {**identifying, **old}}
                rule = _rule(tool, undo, before={"tool": reader.name, "args": identifying})
                return rule, f"undone by writing back what {reader.name} returned before"
    return None


def _old_values(names: list[str], reader: _Described, writer: _Described) -> JsonObject | None:
    """References to what was read, for the arguments that write it back."""
    if names and set(names) <= set(reader.results):
        return {name: f"$.before.{name}" for name in names}
    is_text = len(names) == 1 and writer.types.get(names[0]) == "string"
    return {names[0]: "$.before_text"} if is_text else None
