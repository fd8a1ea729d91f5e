"""``countermand swarm``."""
