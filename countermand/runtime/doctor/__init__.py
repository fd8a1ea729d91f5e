"""``countermand doctor``: collects the facts of an installation, and judges them."""
