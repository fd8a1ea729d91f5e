"""Built-in tools that need no external provider: facts, revocation, scripts and model budgets.

May import ``decorators``, ``scripts`` and the layers below them.
"""
