"""A simulated Temporal server, on which the real workflow code runs for a fraction of the processor time.

``workflow_run`` is the server's side of one workflow. It has two users:

* The executor's simulation (``tests/integration/simulation``) drives it in virtual time, and loses its workers.
* ``connection`` offers whole namespaces in real time to the SDK's own ``Client`` and ``Worker``. So an application
  runs unchanged, with its plugin, interceptors, encryption and audit log.

It takes the place of the server and of the SDK's core, which is written in Rust. The messages between that core and
Python are not public API; the version is pinned, and only tests use them.
"""
