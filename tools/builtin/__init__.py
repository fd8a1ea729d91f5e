"""Built-in tools that need no external provider: revocation and scripts.

May import ``decorators``, ``scripts`` and the layers below them.
"""
