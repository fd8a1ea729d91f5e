"""Audit logs, and independent checks of them."""
