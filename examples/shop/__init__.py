"""A shop of three services, with tokens, request ids, traces and error reports."""
