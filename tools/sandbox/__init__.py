"""Sandboxes: run a program that a model wrote, so that nothing outside of it can be read or changed.

May import only the packages below ``tools``.
"""
