"""What happens to a saga after its own workflow.

- ``settle`` writes the saga's later segments, by the rules in ``residuals``.
- The rest only ``send`` to it: ``revoking``, the ``janitor``, ``completion_delivery``, ``reconcile`` and restores.

May import ``execution`` and the layers below it.
"""
