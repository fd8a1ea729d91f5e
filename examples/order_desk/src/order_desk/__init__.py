"""The demo pack: an order desk with its tools, teams, stub model and simulated providers."""
