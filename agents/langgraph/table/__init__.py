"""The table of a run's calls, and what else its saga stores for the process that resumes the run.

May import ``approvals`` and the layers below it.
"""
