"""Record sagas as bundles, check the current code against them, and run them again offline."""
