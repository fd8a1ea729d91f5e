"""Follows a run through LangChain's callbacks, to learn which task makes a call, and which work did not finish.

LangGraph has no event for a task's start or end, and a graph may return normally with its work half done. This package
is the only place that turns callbacks into such facts. The table of calls judges them.

The rules are:

1. A LangChain run is a task if its metadata has another task id than its parent's. A task that starts again under the
   same id is another attempt, and the graph has lost the results of the earlier one (``tasks.py``, ``run_tree.py``).
2. A ``@task`` or a subgraph gets a stored result only if that was stored for the same request (``child_tasks.py``).
3. A model's call runs only if the model has finished writing its arguments, and only once for each id
   (``model_calls.py``, ``malformed_calls.py``). The calls of one message keep their order (``call_slots.py``).
4. An agent has finished if its model's last response ended normally, and the graph has acted on it. A call with an
   effect that never reaches its tool counts as refused (``completion.py``).
5. A handoff either takes place or returns an error. The results that it drops are lost (``handoff_guard.py``).
6. A pause in which a call waits holds the saga open. For any other, ``on_interrupt`` has to say (``pauses.py``).
7. A tool that is neither declared nor listed in ``reads`` may have had an effect (``undeclared_calls.py``).

What these rules can't see:

- An effect outside of a tool, such as a node's own HTTP request. It has no callback.
- A model that is called without LangChain. Its node is no agent, so nothing shows that it has stopped early.
- What was wanted. A model that ends normally after half of a request has finished; only ``check=`` can tell.
- A ``@task`` whose result LangGraph has stored. It has no callback, which leaves one case in ``child_tasks.py``.

May import ``builtin_tools`` and the layers below it.
"""
