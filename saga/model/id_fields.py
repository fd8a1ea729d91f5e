"""Which fields hold ids, by their names: ``payment_id``, ``loadBalancerIds``."""

import re
from functools import lru_cache

_ID_FIELD = re.compile(r"(?P<kind>\w+?)_ids?")
_CAMEL = re.compile(r"(?<=[a-z0-9])(?=[A-Z])")


@lru_cache(maxsize=4_096)
def kind_of(field: str) -> str | None:
    """The kind of thing that a field with this name refers to, or None if it is not named like an id.

    Cached, because a call may be compared with the fields of all tools.
    """
    match = _ID_FIELD.fullmatch(_CAMEL.sub("_", field).replace("-", "_").lower())
    return match["kind"] if match else None
