"""How the gateway treats a tool: how its calls are undone and probed, what they may cost, and who approves them.

Rules travel in the start inputs and updates of workflows, so that a saga keeps the rules that it began with.
"""

from typing import Literal, Self

from pydantic import Field, JsonValue, ValidationError, field_validator, model_validator
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.money import Limit, Money
from countermand.saga.model.tool import Approval
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.servers.gateway.expressions import Unresolved, fill, references

DEFAULT_TIMEOUT = 30.0

PresetName = Literal["filesystem", "memory", "git"]

ErrorMeaning = Literal["refused", "unknown"]
"""What a result with ``isError`` means: the call certainly had no effect, or it may have had one."""


class Template(Frozen):
    """A call of another tool of the same server; references in ``args`` are filled from the call it belongs to."""

    tool: str
    args: JsonObject = Field(default={}, description='Its arguments, for example {"id": "$.result.id"}.')

    @field_validator("args")
    @classmethod
    def _check_references(cls, args: JsonObject) -> JsonObject:
        for _ in references(args):
            pass
        return args


class Probe(Template):
    """A read-only call that shows whether a call landed.

    It landed if ``landed`` leads to a value that is neither null nor false nor empty; without it, if the probe returns
    no error. An error shows nothing. What the probe returns then replaces the lost result.
    """

    landed: str | None = None


class Price(Frozen):
    """What a call costs, as references to its arguments or literal values."""

    amount: str | int = Field(description="Minor units of the currency.")
    currency: str

    def of(self, arguments: JsonObject) -> Money:
        """What a call with these arguments costs. Raises ``ToolRefused`` if they don't say."""
        try:
            return Money.model_validate(fill(self.model_dump(), {"args": arguments}))
        except (Unresolved, ValidationError) as error:
            raise ToolRefused(f"the arguments give no valid amount and currency: {as_one_line(error)}") from error


class Rule(Frozen):
    """The entry of one tool in ``gateway.yaml``."""

    do: str = Field(description="The tool's name on its server.")
    effect: Effect | None = Field(
        default=None,
        description="Default: compensable with undo; else read if annotated readOnlyHint, or irreversible.",
    )
    undo: Template | None = None
    before: Template | None = Field(default=None, description="Read before the call, for the undo: $.before.")
    probe: Probe | None = None
    key: str | None = Field(default=None, description="The argument that carries the idempotency key.")
    errors: ErrorMeaning | None = Field(default=None, description="What isError means. Default: the server's setting.")
    timeout: float | None = Field(default=None, gt=0, le=3600, description="Seconds. Default: the server's setting.")
    rejects_late_calls: bool = Field(
        default=False,
        description="Whether the server refuses a call that arrives after its undo. If not, the undo of a call without "
        "a result waits until the call has timed out.",
    )
    approval: Approval = "irreversible"
    outbox: bool = Field(default=False, description="Whether an irreversible call waits for the commit.")
    approve_above: int | None = Field(
        default=None, ge=0, lt=10**12, description="Price above which a person must approve."
    )
    price: Price | None = None
    locks: tuple[str, ...] = Field(default=(), description="Templates over its arguments, such as 'seat:{seat}'.")
    limit: Limit = Field(default=Limit(), description="By number and by total price, for each transaction.")
    untrusted_output: bool = Field(default=False, description="Whether effects after its result need an approval.")
    trusted_fields: tuple[str, ...] | None = Field(default=None, description="Sources of sensitive values in results.")
    sensitive: tuple[str, ...] | None = Field(default=None, description="Arguments that third parties must not choose.")
    owns: dict[str, str] = Field(
        default={}, description="By kind of id, the tool that takes id, user and tenant, and returns true or false."
    )
    argument_ids: dict[str, str] = Field(
        default={}, description="Arguments that take only returned ids, with their kind."
    )
    result_ids: dict[str, str] = Field(
        default={}, description="The kinds of returned ids, where names don't show them."
    )

    @property
    def has_undo(self) -> bool:
        """Whether its calls can be undone."""
        return self.undo is not None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.effect is Effect.COMPENSABLE and not self.has_undo:
            raise ValueError(f"{self.do} is compensable but has no undo: add the tool that undoes it")
        if self.undo is not None and self.effect not in {None, Effect.COMPENSABLE}:
            raise ValueError(f"{self.do} has an undo, so its effect can't be {self.effect}: remove one of them")
        if self.outbox and (self.undo is not None or self.effect is Effect.READ):
            raise ValueError(f"{self.do} is not irreversible, so it need not wait for the commit: remove outbox")
        if self.price is None and (self.limit.money is not None or self.approve_above is not None):
            raise ValueError(f"{self.do} has a limit by price but no price: add price: {{amount: $.args...}}")
        return self


class ToolRule(Rule):
    """A tool of a server with all defaults resolved; ``effect``, ``errors`` and ``timeout`` are always set."""

    server: str
    preset: PresetName | None = None
    trash: str | None = None
    final: bool = False
    follows_values: bool = Field(default=False, description="Whether any tool of the gateway has sensitive arguments.")

    @property
    @override
    def has_undo(self) -> bool:
        return self.undo is not None or self.preset is not None

    @property
    def overwrites(self) -> bool:
        """Whether the undo needs what was there before the call."""
        return self.before is not None or self.preset is not None

    @property
    def name(self) -> str:
        """The tool's name in sagas; it can't be that of any other activity."""
        return f"{self.server}/{self.do}" + (".final" if self.final else "")

    @property
    def undoes_by_key(self) -> bool:
        """Whether the undo names the call by its key, and needs no result."""
        roots = {path[0] for _, path in references(self.undo.args if self.undo else None)}
        return self.key is not None and "key" in roots and roots.isdisjoint({"result", "text"})

    @property
    def seconds(self) -> float:
        """The time limit of one call."""
        return self.timeout or DEFAULT_TIMEOUT

    def as_final(self) -> Self:
        """The rule for a call that could not be undone exactly. Its own name tells a recovery so, too."""
        without = dict.fromkeys(("undo", "before", "probe", "preset"))
        return self.model_copy(update={**without, "effect": Effect.IRREVERSIBLE, "approval": "always", "final": True})


def is_landed(value: JsonValue) -> bool:
    """Whether the value that ``Probe.landed`` leads to means that the call landed."""
    return value not in (None, False, "", [], {})
