"""Semantic locks: business keys that one saga at a time may change. A few workflows hold those of a namespace."""
