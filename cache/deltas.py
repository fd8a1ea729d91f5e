"""Encodes a value as its difference from a similar one, as ``zstd --patch-from`` does."""

import zstandard

from countermand.saga.storage.envelope import UndecodableValue

_LEVEL = 1
_MAX_HASH_LOG = 24


def encode_delta(value: bytes, base: bytes) -> bytes:
    """Return a delta from which ``apply_delta`` rebuilds ``value``. It is small if ``base`` contains most of that."""
    # The window has to reach from the end of the value back to the start of the base.
    window_log = max((len(base) + len(value)).bit_length(), zstandard.WINDOWLOG_MIN)
    # With the level's own table, only the last megabyte or two of a base would be indexed.
    hash_log = min(max(window_log - 3, zstandard.HASHLOG_MIN), _MAX_HASH_LOG)
    parameters = zstandard.ZstdCompressionParameters.from_level(
        _LEVEL, window_log=window_log, hash_log=hash_log, write_checksum=True
    )
    return zstandard.ZstdCompressor(dict_data=_as_dictionary(base), compression_params=parameters).compress(value)


def apply_delta(delta: bytes, base: bytes) -> bytes:
    """Rebuild a value. Raises ``UndecodableValue`` if the delta was made from another base."""
    try:
        return zstandard.ZstdDecompressor(dict_data=_as_dictionary(base)).decompress(delta)
    except zstandard.ZstdError as error:
        raise UndecodableValue(
            f"a stored checkpoint does not match the newer one that it depends on: {error}"
        ) from error


def _as_dictionary(base: bytes) -> zstandard.ZstdCompressionDict:
    return zstandard.ZstdCompressionDict(base, dict_type=zstandard.DICT_TYPE_RAWCONTENT)
