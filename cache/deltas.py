"""Encodes a value as its difference from a similar one, as ``zstd --patch-from`` does."""

from compression import zstd
from compression.zstd import CompressionParameter

from countermand.saga.storage.envelope import UndecodableValue

_LEVEL = 1
_MAX_HASH_LOG = 24


def encode_delta(value: bytes, base: bytes) -> bytes:
    """Return a delta from which ``apply_delta`` rebuilds ``value``. It is small if ``base`` contains most of that."""
    # The window has to reach from the end of the value back to the start of the base.
    window_log = max((len(base) + len(value)).bit_length(), CompressionParameter.window_log.bounds()[0])
    options: dict[int, int] = {
        CompressionParameter.compression_level: _LEVEL,
        CompressionParameter.window_log: window_log,
        # With the level's own table, only the last megabyte or two of a base would be indexed.
        CompressionParameter.hash_log: min(window_log - 3, _MAX_HASH_LOG),
        CompressionParameter.checksum_flag: True,
    }
    return zstd.compress(value, options=options, zstd_dict=zstd.ZstdDict(base, is_raw=True).as_prefix)


def apply_delta(delta: bytes, base: bytes) -> bytes:
    """Rebuild a value. Raises ``UndecodableValue`` if the delta was made from another base."""
    try:
        return zstd.decompress(delta, zstd_dict=zstd.ZstdDict(base, is_raw=True).as_prefix)
    except zstd.ZstdError as error:
        raise UndecodableValue(
            f"a stored checkpoint does not match the newer one that it depends on: {error}"
        ) from error
