"""Request and response models, one module per provider."""
