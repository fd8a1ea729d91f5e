"""A state machine for revocation, whose oracle is a twin store that never saw the revoked sagas."""
