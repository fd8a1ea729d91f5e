"""The policy that every call passes before it becomes a step; ``guard.py`` applies its rules."""
