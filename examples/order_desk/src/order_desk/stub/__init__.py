"""The stub model: a deterministic order desk that needs no language model."""
