"""The workflow of a turn: its saga, the runs of its graph, and its result."""
