"""Undos that put back what a call has overwritten: by a rule's ``before``, or by the preset for a known server."""
