"""Reviews a graph's declarations, for ``countermand check``.

A review knows three things: the declarations, what each tool says of itself, and what a run has shown. It reads no
code, and guesses nothing from names. ``inventory`` finds the tools, ``gaps`` decides which ``questions`` are open, and
``lines`` writes the code that answers them.
"""
