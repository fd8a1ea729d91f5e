"""What differs between databases: their catalogs, and how they reveal writes that were not captured."""
