"""What surrounds every attempt at a tool's code, in whichever process, thread or event loop that code runs.

``pipeline`` has the stages, ``attempts`` their timeouts and threads, and ``spans`` their traces. The package uses only
``saga/model``.
"""
