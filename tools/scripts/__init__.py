"""Scripts that a model writes: Python without access to anything but the tools that a saga gives it.

May import ``adapters`` and the layers below it.
"""
