"""``countermand chat``."""
