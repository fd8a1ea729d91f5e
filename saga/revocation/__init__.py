"""Revokes many committed sagas at once: choose them, preview their undos, confirm, and run one durable job.

May import ``policy``, ``recovery`` and the layers below them.
"""
