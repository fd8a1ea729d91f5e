"""Revokes many committed sagas at once: choose them, preview their undos, confirm, and run one durable job."""
