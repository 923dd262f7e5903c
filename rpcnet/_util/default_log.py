"""The log of a process that rpcnet starts, for as long as its application configures none.

``logging.basicConfig`` does nothing once the root logger has a handler, and ``logging.warning`` calls it without
arguments if there is none. So a default handler would either defeat the application's configuration, or be lost to the
first such call. Therefore the function is wrapped: without arguments it adds the default handler, and with arguments
it replaces that one.
"""

from __future__ import annotations

import functools
import logging
import sys
from collections.abc import Callable
from typing import Any

_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def standard_error_handler() -> logging.Handler:
    """Return a handler that writes to standard error, with timestamps."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter(_FORMAT))
    return handler


def set_default_log(handler: logging.Handler) -> Callable[[], None]:
    """Make a handler the default, and return a function that undoes this. :func:`start_default_log` must follow."""
    configure, last_resort = logging.basicConfig, logging.lastResort

    @functools.wraps(configure)
    def configure_or_default(**settings: Any) -> None:
        if settings:
            logging.root.removeHandler(handler)
            configure(**settings)
        elif not logging.root.handlers:
            logging.root.addHandler(handler)

    def undo() -> None:
        logging.root.removeHandler(handler)
        logging.basicConfig, logging.lastResort = configure, last_resort

    logging.basicConfig, logging.lastResort = configure_or_default, handler
    return undo


def start_default_log() -> None:
    """Give the root logger the default handler, unless the application has added its own while it was loaded."""
    logging.basicConfig()
