"""Export the Temporal histories of a saga, and replay them with the current workflow code."""
