"""The record of closed sagas: written with their audit entries, and kept long after Temporal's histories."""
