"""The limits of a gateway."""

from __future__ import annotations

import math
from typing import Any

import attrs

from rpcnet.errors import ConfigError


def _is_positive(_: object, field: attrs.Attribute[Any], value: Any) -> None:
    """Validate a limit. The fields whose names begin with ``max_`` are counts, and the other fields are seconds."""
    is_count = field.name.startswith("max_")
    if type(value) not in ((int,) if is_count else (int, float)) or not 0 < value < math.inf:
        raise ConfigError(f"{field.name} = {value!r}: must be a {'whole' if is_count else 'finite'} number above 0")


@attrs.frozen(kw_only=True)
class GatewayLimits:
    """What the clients of a gateway may use.

    Raises:
        ConfigError: a limit is not a positive number.
    """

    max_body_bytes: int = attrs.field(default=1 << 20, validator=_is_positive)
    """The size of a JSON body after decompression, and of one line in a stream of requests. The default is nginx's."""
    max_upload_bytes: int = attrs.field(default=1 << 30, validator=_is_positive)
    """The size of a whole stream of requests. The gateway passes it on in pieces."""
    max_depth: int = attrs.field(default=32, validator=_is_positive)
    """How deep the lists and objects of JSON may nest."""
    max_requests: int = attrs.field(default=1024, validator=_is_positive)
    """How many requests may be in progress, including open streams."""
    timeout: float = attrs.field(default=60.0, validator=_is_positive)
    """Seconds for a call without streams, including the time to receive its body."""
    stream_timeout: float = attrs.field(default=3600.0, validator=_is_positive)
    """Seconds for a call with streams."""
