"""Who is calling, and what they may do: the same for the page, its protocols, the cache and the gateway."""
