"""Coverage-guided fuzzers: ``make fuzz``. To add one, add a ``AliasTarget`` to ``TARGETS`` in ``targets.py``."""
