"""The page on real servers."""

from tests.support.servers.web_servers import page_valkey, served, site
from tests.support.servers.web_shop import shop

__all__ = ["page_valkey", "served", "shop", "site"]
