"""One module or package for each command; ``cli.main`` imports only the one that is called."""
