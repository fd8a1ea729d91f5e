"""LangChain tools and plain functions as saga steps. Loaded only when one is declared."""
