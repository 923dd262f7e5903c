"""Reads the annotations of classes and functions.

Python evaluates annotations when they are first read. These functions do not fail on names that are defined later, or
only for type checkers.
"""

from __future__ import annotations

import annotationlib
import inspect
from collections.abc import Callable
from typing import Any


def own_annotations(owner: Callable[..., Any]) -> dict[str, Any]:
    """Return the annotations of a function or a class. Inherited annotations are left out."""
    by_name = annotationlib.get_annotations(owner, format=annotationlib.Format.FORWARDREF)
    if not by_name and inspect.isfunction(owner) and (wrapped := getattr(owner, "__wrapped__", None)):
        return own_annotations(wrapped)  # `functools.wraps` does not copy annotations that were assigned
    return by_name


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return the signature of a function."""
    return inspect.signature(function, annotation_format=annotationlib.Format.FORWARDREF)
