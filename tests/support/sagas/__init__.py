"""Workflows for tests, and ways to run, disrupt and judge them."""
