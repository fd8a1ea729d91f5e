"""The web page: chats, sagas, approvals, residuals and batches as they happen.

May import what ``countermand/servers`` may, and its siblings without a cycle.
"""

PORT = 8720
"""The port that ``countermand web`` listens on by default."""
