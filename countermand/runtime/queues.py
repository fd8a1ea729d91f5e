"""The kinds of task queues that a worker can serve; see ``countermand.runtime.worker``."""

from typing import Literal

Queues = Literal["all", "chats", "swarms"]
"""The queues of chats, of swarms, or both. Each kind has a separate queue for its model calls."""
