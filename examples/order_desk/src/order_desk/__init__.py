"""Countermand's demo: an order desk with its tools, teams, stub model and simulated providers."""
