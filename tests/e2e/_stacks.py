"""Render stacks with their variables, as an error reporter without size limits would, and search them."""

import base64
import contextlib
import sys
import traceback
from collections.abc import Mapping
from pathlib import Path


def _text_of(value, depth=4):
    """Return a repr, and that of the content of a container, whatever its class does to its own repr."""
    with contextlib.suppress(Exception):  # an object may be half initialized
        if depth and isinstance(value, (Mapping, list, tuple, set, frozenset)):
            return " ".join(_text_of(each, depth - 1) for each in list(getattr(value, "values", value.__iter__)()))
        return repr(value)
    return ""


def _variables_of(frame):
    file = Path(frame.f_code.co_filename)
    if not file.name.startswith(("test_", "_stacks")) and frame.f_locals is not frame.f_globals:
        for name, value in list(frame.f_locals.items()):
            yield f"{file.name}, {frame.f_code.co_name}: {name} = {_text_of(value)}"


def text_of_frames(tops):
    frames = {frame for top in tops if top is not None for frame, _ in traceback.walk_stack(top)}
    return "\n".join(line for frame in frames for line in _variables_of(frame))


def text_of_error(error, above=()):
    if not isinstance(error, BaseException) or error in above:
        return ""
    lines = [line for frame, _ in traceback.walk_tb(error.__traceback__) for line in _variables_of(frame)]
    related = (error.__cause__, error.__context__, *getattr(error, "exceptions", ()))
    return "\n".join([f"{error!r} {error}", *lines, *(text_of_error(each, (*above, error)) for each in related)])


def text_of_record(record):
    errors = map(text_of_error, (*(record.exc_info or ()), *(record.args or ())))
    return "\n".join([record.getMessage(), text_of_frames([sys._getframe()]), *errors])


def lines_with(credentials, text):
    """Return the beginnings of the lines that show one of the credentials, in any usual encoding."""
    forms = set()
    for credential in credentials:
        data = credential.encode() if isinstance(credential, str) else credential
        forms |= {repr(data)[2:-1].replace("\\", ""), data.hex(), base64.b64encode(data).decode().rstrip("=")}
    return sorted({line[:100] for line in text.replace("\\", "").splitlines() if any(form in line for form in forms)})
