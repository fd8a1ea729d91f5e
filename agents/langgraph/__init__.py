"""``wrap``: runs any LangGraph graph as a saga.

A run (``run``) finds its thread's saga (``threads``), follows its tasks (``tracking``), turns tool calls into steps
(``calls``), and commits or rolls back (``transaction``). ``table`` keeps a retried node from repeating an effect.

May import ``models`` and the layers below it.
"""
