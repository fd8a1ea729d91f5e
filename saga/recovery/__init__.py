"""What happens to a saga after its workflow: recovery, residuals, revocation and reconciliation.

May import ``execution`` and the layers below it.
"""
