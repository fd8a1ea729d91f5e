"""Served graphs: workers run a graph for the turns of a conversation, and for the lines of a batch.

A message passes through these modules in this order::

    client         sends it to its session
    chat_session   orders the turns of one conversation
    session_turn   reads the conversation from the ``store``, and writes it back afterwards
    graph_turn     is the saga, and starts the graph's runs; with ``keep_open``, ``relayed_turn`` comes first
    graph_runner   runs the wrapped graph on a worker, with the ``checkpointer`` of its thread

May import ``middleware`` and the layers below it.
"""
