from countermand.cache.connection import Connection as Connection
from countermand.cache.context import ContextCache as ContextCache
from countermand.cache.feed import Feed as Feed
from countermand.saga.storage.envelope import Cipher as Cipher
