"""Coverage-guided fuzzers: ``make fuzz``. To add one, add a ``Target`` to ``TARGETS`` in ``targets.py``."""
