"""Connects a LangGraph thread's checkpoints with its sagas: resumes, forks, repeated requests and new releases.

May import ``tracking`` and the layers below it.
"""
