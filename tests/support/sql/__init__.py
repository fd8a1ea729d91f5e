"""Databases, and SQL tools over them."""
