"""Reads classes and functions in the same way on all versions of Python.

Python 3.14 evaluates annotations when they are first read, and no longer keeps them in the ``__dict__`` of a class.
These functions do not fail on names that are defined later, or only for type checkers.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any

if sys.version_info >= (3, 14):  # pragma: no cover: coverage is measured on Python 3.11
    import annotationlib

    def own_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
        """Return the annotations of a function, or of a class without those of its bases."""
        by_name = annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)
        if not by_name and inspect.isfunction(owner) and (wrapped := getattr(owner, "__wrapped__", None)):
            return own_annotations(wrapped)  # `functools.wraps` no longer copies annotations that were assigned
        return by_name

    def signature_of(function: Callable[..., Any]) -> inspect.Signature:
        """Return the signature of a function."""
        return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)

else:
    own_annotations = inspect.get_annotations
    signature_of = inspect.signature
