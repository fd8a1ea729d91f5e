"""Takes one call of a declared tool from the graph to its saga, and returns the result in the form the graph expects.

May import ``transaction`` and the layers below it.
"""
