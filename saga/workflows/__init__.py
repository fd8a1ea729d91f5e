"""The two ways to run a saga: for a client (``application_saga``), or in your own workflow.

May import ``idempotency``, ``revocation`` and the layers below them.
"""
