"""Batches: reading the file, the workflow that runs its lines, its client, and the report.

May import ``chat`` and the layers below it.
"""
