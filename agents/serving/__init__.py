"""Runs wrapped graphs on workers, for the turns of conversations and the lines of batches."""
