"""``TurnContext``: what the user of a chat or a batch has chosen for a turn."""

from dataclasses import dataclass


@dataclass(frozen=True)
class TurnContext:
    """The runtime context of a graph whose agents have ``TurnMiddleware``. A served graph gets it from its turn.

    Attributes:
        model: A name as ``--model`` takes it. If it is empty, each agent answers with the model that it was given.
        confirmed: Whether the user has confirmed the request in advance, as with ``--yes`` and in a batch.
    """

    model: str = ""
    confirmed: bool = False
