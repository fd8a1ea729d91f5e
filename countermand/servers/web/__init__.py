"""The web page: chats, sagas, approvals, residuals and swarms as they happen."""

PORT = 8720
"""The port that ``countermand web`` listens on by default."""
