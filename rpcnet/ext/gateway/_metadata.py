"""Picks the headers of an HTTP request that become the *metadata* of its RPC call, which the handler can read.

The rules of this file:

* The headers that the user has listed in ``Gateway(headers=...)`` are passed on as they are. The exception is an
  ``Authorization`` that contains the gateway's own token, which services must not get.
* ``traceparent`` is passed on if it is valid, and ``tracestate`` only together with it (W3C Trace Context, section 3).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from starlette.types import Scope

from rpcnet._util.hidden import HiddenText
from rpcnet._util.log_text import trace_id_of

from ._access import header_values

_TRACESTATE = re.compile(r"[ -~\t]{1,512}")


def listed_headers(scope: Scope, names: Sequence[str], has_own_token: Callable[[str], bool]) -> dict[str, str]:
    """Return the values of some headers. Any of them may be a credential, so no repr shows them."""
    headers: dict[str, str] = {}
    for name in names:
        if values := header_values(scope, name.encode()):
            headers[name] = HiddenText(", ".join(values))
    if "authorization" in headers and has_own_token(headers["authorization"]):
        del headers["authorization"]
    return headers


def trace_headers(scope: Scope) -> dict[str, str]:
    """Return the trace headers of a request, or an empty dictionary if it has no valid ``traceparent``."""
    parents = header_values(scope, b"traceparent")
    if len(parents) != 1 or not trace_id_of(parent := parents[0].strip()):
        return {}
    state = ",".join(header_values(scope, b"tracestate"))
    return {"traceparent": parent, **({"tracestate": state} if _TRACESTATE.fullmatch(state) else {})}
