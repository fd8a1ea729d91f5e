"""Exactly once across sagas: for a request with an idempotency key, and for a ``once_per`` action.

May import ``policy``, ``recovery`` and the layers below them.
"""
