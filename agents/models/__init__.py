"""Chat models: real, scripted and recorded ones, and the normalization of their responses.

May import ``messages`` and the layers below it.
"""
