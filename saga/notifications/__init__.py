"""Tells people what needs them: in the log, and at the URLs that a worker was given."""
