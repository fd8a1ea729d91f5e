def total(cents: int) -> int:
    """Add 20 % tax to a price."""
    return cents * 120 // 100
