import prices


def line(item: str, cents: int) -> str:
    """Format a line of a receipt.

    >>> line("Mug", 1000)
    'Mug: 12.00'
    """
    return f"{item}: {prices.total(cents) / 100:.2f}"
