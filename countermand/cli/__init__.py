"""The command line.

May import ``testing`` and the layers below it.
"""
