"""Countermand's demo: an order desk with its tools, agents, stub model and simulated providers."""
