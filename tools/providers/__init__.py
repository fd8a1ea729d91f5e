"""Toolsets for real providers. Each needs its extra, and is loaded only if ``COUNTERMAND_APP`` names it."""
