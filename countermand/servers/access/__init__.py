"""Who is calling, and what they may do: the same for the page, AG-UI and the cache."""
