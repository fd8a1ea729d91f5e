"""Semantic locks: business keys that one saga at a time may change. One workflow holds those of a namespace."""
