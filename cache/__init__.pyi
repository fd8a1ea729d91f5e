from countermand.cache.connection import RedisConnection as RedisConnection
from countermand.cache.context import ContextCache as ContextCache
from countermand.cache.session_feed import SessionFeed as SessionFeed
from countermand.saga.storage.envelope import Cipher as Cipher
