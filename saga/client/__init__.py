"""The client of an ``ApplicationSaga``: its requests, its lease, and admission control. Start with ``saga_client``.

May import ``workflows`` and the layers below it.
"""
