"""Built-in tools that need no external provider: facts, revocation, scripts and model budgets."""
