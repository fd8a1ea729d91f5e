"""Runs a team or an application's graph for the turns of conversations and the lines of batches."""
