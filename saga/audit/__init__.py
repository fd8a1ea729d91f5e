"""The audit log: entries, signed receipts, a Merkle log with signed tree heads, and its verification.

May import ``notifications``, ``pipeline``, ``storage`` and the layers below them.
"""
