"""Served graphs: workers run a graph for the turns of a conversation, and for the lines of a batch.

A message passes through these modules in this order::

    client                stores it, and sends a reference to its session
    chat_session          orders the turns of one conversation, and starts an activity for each
    session_activities    reads the ``transcript``, has the graph run, and puts the answer into the ``store``
    graph_runner          runs the wrapped graph, with the ``checkpointer`` of its thread
    graph_turn            is the saga, if the turn needs one; it starts any further run

May import ``middleware`` and the layers below it.
"""
