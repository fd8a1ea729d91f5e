"""Recorded runs of real models on public benchmarks, played with and without Countermand."""
