"""The guarantees: sagas and their steps, compensation, recovery, governance and audit."""
