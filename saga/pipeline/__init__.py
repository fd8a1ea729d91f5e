"""What surrounds every attempt at a tool's code, in whichever process, thread or event loop that code runs.

``pipeline`` has the stages, ``attempts`` their timeouts and threads, and ``spans`` their traces.
``http_and_network_errors`` classifies their errors, and ``inner_calls`` has the declared tools that they call.

May import only ``model``.
"""
