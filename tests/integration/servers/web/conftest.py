"""The page on real servers."""

from tests.support.web_servers import page_valkey, served, site

__all__ = ["page_valkey", "served", "site"]
