"""Record the run of a graph as a bundle, and run the current graph against it."""
