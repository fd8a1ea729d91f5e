"""Options that the tools of many tests share."""

from countermand import ToolRefused

RAISES = {"refusals": (ToolRefused,)}
"""Says of a tool that it raises its failures, and changes nothing else."""
