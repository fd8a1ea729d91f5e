"""Keeps a LangGraph thread and its sagas in agreement.

A thread can be resumed, forked, edited and run twice at once. Effects can't. This package is the only place that
decides which saga a run of a thread continues, ends or begins. It keeps what it needs in the thread's own checkpointer,
so a thread without effects needs no request to Temporal.

The rules are:

1. Each checkpoint names the saga of the run that wrote it (``thread.py``). A thread has a marker before it has a saga,
   and gets another when a run with a saga ends (``saga_markers.py``).
2. A thread belongs to the first principal that runs on it (``saga_resolver.py``).
3. Input that resumes a run continues its saga. New input ends that saga, and begins another (``previous_saga.py``).
4. A request with a key has its effects once (``idempotent_requests.py``). An interrupt takes one answer
   (``resume_permits.py``), and no copy of that answers a later one (``answer_keys.py``).
5. Every branch learns of the effects that remain of other branches (``branches.py``), and of each rollback
   (``conversation.py``, ``subgraph_memory.py``).
6. Before a checkpoint is stored, the saga learns all that decides about a commit and that no checkpoint shows
   (``checkpointer.py``).
7. What a thread has read and spent counts in all its later and overlapping runs (``taint_store.py``,
   ``session_limit.py``).
8. A run is resumed only by a release that has its nodes and its tools (``resume_after_deploy.py``).

What these rules can't see:

- A run of the same thread through a graph that is not wrapped. Its checkpoints name no saga.
- Checkpoints that the application has deleted, or that a checkpointer in memory has lost. The saga that they named is
  left to its lease.
- The same conversation under another ``thread_id``. Only a key or ``once_per`` relates the two.
- A checkpointer that overwrites a task's first write. Two answers may then both get a permit, and only the saga's lease
  stops the second from making calls.

The sagas of a served graph are its session's concern, in ``agents/chat``.

May import ``tracking`` and the layers below it.
"""
