"""Toolsets for real providers. Each needs its extra, and none is loaded by default.

May import ``decorators``, ``scripts`` and the layers below them.
"""
