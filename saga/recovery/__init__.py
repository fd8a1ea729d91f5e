"""What happens to a saga after its workflow: recovery, residuals, revocation and reconciliation."""
