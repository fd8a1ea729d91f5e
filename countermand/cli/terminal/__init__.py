"""A command's input, output, exit code and signals."""
