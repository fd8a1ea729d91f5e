"""Field types shared by the demo's tools; invalid values never reach a provider."""

from typing import Annotated

from pydantic import PlainSerializer, StringConstraints

from countermand import Money

Price = Annotated[Money, PlainSerializer(str, return_type=str, when_used="json")]
"""An amount that a model reads as "67.00 USD". Given 6700 cents, a model told its customer $6,700."""

Identifier = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_.:-]{1,80}$")]
"""The id of a provider's resource."""

HostName = Annotated[
    str,
    StringConstraints(
        to_lower=True,
        max_length=253,
        pattern=r"^([A-Za-z0-9]([A-Za-z0-9-]{0,61}[A-Za-z0-9])?\.)+[A-Za-z][A-Za-z0-9-]{0,61}[A-Za-z0-9]$",
    ),
]
"""A fully qualified host name, RFC 1123."""
