"""Tools for tests, and the providers behind them."""
