"""The policy that every call passes before it becomes a step; ``guard.py`` applies its rules.

May import ``execution`` and the layers below it.
"""
