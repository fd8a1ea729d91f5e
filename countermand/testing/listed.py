"""A real account as ``check_tool`` judges it: by what the tool's ``list_effects`` lists, before and after each call."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from pydantic import BaseModel

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.listed_effects import EffectStatus
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import StepContext
from countermand.testing.contract import Happened


@dataclass
class ListedEffects:
    """The effects of one tool in an account that others may use, too.

    Args:
        tool: The tool; it needs ``list_effects``.
        settle_s: Seconds to wait before each look, for providers whose lists lag behind.
    """

    tool: AnyTool
    settle_s: float = 0
    _args: BaseModel | None = None
    _args_by_key: dict[str, BaseModel | None] = field(default_factory=dict[str, BaseModel | None])
    _seen: dict[str, str] = field(default_factory=dict[str, str])
    _happened: list[Happened] = field(default_factory=list[Happened])

    def remembering(self, sample: Callable[[], Awaitable[BaseModel]]) -> Callable[[], Awaitable[BaseModel]]:
        """The sample, whose arguments are remembered for ``undo_all``."""

        async def remembered() -> BaseModel:
            self._args = await sample()
            return self._args

        return remembered

    async def effects(self) -> list[Happened]:
        """What appeared and disappeared since the first look."""
        now = await self._listed()
        self._happened += [Happened(key, "do") for item, key in now.items() if item not in self._seen]
        self._happened += [Happened(key, "undo") for item, key in self._seen.items() if item not in now]
        self._args_by_key = dict.fromkeys(now.values(), self._args) | self._args_by_key
        self._seen = now
        return list(self._happened)

    async def snapshot(self) -> object:
        """The effects of the contract's own calls that are listed now."""
        return sorted(await self._listed())

    def outage(self) -> None:
        """A real provider can't be made unavailable."""

    async def undo_all(self) -> int:
        """Undo what the contract's calls left in the account; returns how much that was.

        Raises:
            CountermandError: The tool's effects can't be undone, or the provider refuses it.
        """
        await self.effects()
        # Those without arguments are older, and belong to another check.
        left = {key: args for key in self._seen.values() if (args := self._args_by_key[key]) is not None}
        for key, args in left.items():
            if self.tool.undo is None:
                raise CountermandError(f"{self.tool.name} can't be undone: {len(left)} effects remain in the account")
            saga_id, _, step_no = key.rpartition(":")
            call = StepContext(saga_id=saga_id, step_no=int(step_no), key=f"{key}:undo")
            await self.tool.undo(call, args, None)
        return len(left)

    async def _listed(self) -> dict[str, str]:
        """The keys of the contract's effects, by the provider's id."""
        if self.tool.list_effects is None:
            raise CountermandError(f"{self.tool.name} declares no list_effects, by which its effects could be checked")
        await asyncio.sleep(self.settle_s)
        return {
            effect.id: effect.key
            for effect in await self.tool.list_effects()
            if effect.key.startswith("contract-") and effect.status is EffectStatus.IN_EFFECT
        }
