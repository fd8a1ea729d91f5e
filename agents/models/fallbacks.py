"""The chat models in a configured model. Each needs a request of its own: its native content, its cache marks."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

from langchain_core.language_models import BaseChatModel
from langchain_core.runnables import RunnableConfig, RunnableWithFallbacks
from langchain_core.runnables.base import RunnableBindingBase
from langchain_core.runnables.config import merge_configs

from countermand.agents.models.failures import ModelUnavailable


@dataclass(frozen=True)
class Candidate:
    """A chat model, with what ``with_config``, ``bind`` and ``with_fallbacks`` added to it.

    Attributes:
        falls_back_on: The errors after which the next candidate is called.
    """

    chat: BaseChatModel
    config: RunnableConfig = field(default_factory=RunnableConfig)
    options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    falls_back_on: tuple[type[BaseException], ...] = ()

    @cached_property
    def name(self) -> str:
        """``provider:model``."""
        # The only place where all of LangChain's clients name their provider.
        names = self.chat._get_ls_params()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        return f"{names.get('ls_provider', '')}:{names.get('ls_model_name', '')}"


def candidates_of(model: object) -> Iterator[Candidate]:
    """A model and its fallbacks, in order. ``with_retry`` is left out, since Temporal retries.

    Raises:
        ModelUnavailable: It is not a chat model.
    """
    if isinstance(model, BaseChatModel):
        yield Candidate(model)
    elif isinstance(model, RunnableWithFallbacks):
        for member in cast("RunnableWithFallbacks[Any, Any]", model).runnables:
            for inner in candidates_of(member):
                yield replace(inner, falls_back_on=(*inner.falls_back_on, *model.exceptions_to_handle))
    elif isinstance(model, RunnableBindingBase):
        config = merge_configs(model.config, *(listeners(model.config) for listeners in model.config_factories))
        for inner in candidates_of(cast("RunnableBindingBase[Any, Any]", model).bound):
            yield replace(inner, config=merge_configs(inner.config, config), options={**inner.options, **model.kwargs})
    else:
        raise ModelUnavailable(
            f"a {type(model).__name__} can't be an agent's model: "
            "pass a BaseChatModel, optionally with with_fallbacks(), with_config() or bind()"
        )
