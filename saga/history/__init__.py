"""Reads what a saga did from Temporal, whose histories are the only ledger."""
