"""Approvals, daily limits, and masking of secrets in histories and logs."""
