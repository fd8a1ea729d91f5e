"""A page and its frozen copy start servers on the same port. This file makes their tests run in one process."""
