"""Tells people what needs them: in the log, in the metrics, and at the URLs that a worker was given."""
