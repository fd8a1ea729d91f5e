"""Traces and metrics. The public API is ``TracingPlugin``, for your own Temporal clients and workers.

May import ``settings`` and the layers below it.
"""

from countermand._imports import exports

__getattr__, __all__ = exports(__name__, extra="telemetry")  # pyright: ignore[reportUnsupportedDunderAll] - see __init__.pyi
