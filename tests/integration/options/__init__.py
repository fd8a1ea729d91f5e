"""The option matrix: every option applies, or raises before any effect, at every entry point and for every tool.

``cases`` says how each option shows at the ``provider``. ``matrix`` crosses a case with the ``entry_points`` and the
forms of ``tools``, and judges each cell.
"""
