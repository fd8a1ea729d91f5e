# pyright: reportMissingTypeStubs=false
"""Keeps effects out of LangGraph's cache: a hit would give a run a booking that was undone, or that is another's."""

from collections.abc import Mapping, Sequence

from langgraph.cache.base import BaseCache, FullKey, Namespace
from typing_extensions import override

from countermand.agents.calls.ledger import Ledger

_Pairs = Mapping[FullKey, tuple[object, int | None]]


class CacheWithoutSteps(BaseCache[object]):
    """A graph's cache during one run. It stores nothing for a node that has made a step."""

    def __init__(self, cache: BaseCache[object], ledger: Ledger) -> None:
        super().__init__(serde=cache.serde)
        self._cache, self._ledger = cache, ledger

    @override
    def get(self, keys: Sequence[FullKey]) -> dict[FullKey, object]:
        return self._cache.get(keys)

    @override
    async def aget(self, keys: Sequence[FullKey]) -> dict[FullKey, object]:
        return await self._cache.aget(keys)

    @override
    def set(self, pairs: _Pairs) -> None:
        self._cache.set(self._without_steps(pairs))

    @override
    async def aset(self, pairs: _Pairs) -> None:
        await self._cache.aset(self._without_steps(pairs))

    @override
    def clear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        self._cache.clear(namespaces)

    @override
    async def aclear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        await self._cache.aclear(namespaces)

    def _without_steps(self, pairs: _Pairs) -> _Pairs:
        return {key: value for key, value in pairs.items() if not self._made_steps(key[0])}

    def _made_steps(self, namespace: Namespace) -> bool:
        paths = [level.path for entry in self._ledger.entries for level in entry.position]
        match namespace:
            case (_, _, node):
                return any(path.startswith(f"{node}[") for path in paths)
            case _:
                # The functional API does not name its task here.
                return bool(paths)
