"""The Temporal workflows of a session and its turns.

May import ``session_state``, ``turn_io`` and the layers below them.
"""
