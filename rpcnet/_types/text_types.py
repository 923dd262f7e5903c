"""The classes that are sent as one string: paths, fractions, time zones, IP addresses, URLs, secrets and the like.

The classes are recognized by their module and name, so that rpcnet need not import their libraries. The string comes
from a peer, so some classes get a stricter parser here than their own constructor is.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import operator
import zoneinfo
from collections.abc import Callable
from typing import Any

import msgspec

from .fields import Unsupported
from .models import is_url_class
from .time_zones import zone_keys


class TextType(msgspec.Struct, frozen=True):
    """How the values of an annotation become a string, and back."""

    classes: tuple[type, ...]
    """The classes of the values."""
    read: Callable[[Any], Any]
    """Returns the value for a string. Invalid input raises ValueError, or ArithmeticError as for the fraction "1/0"."""
    write: Callable[[Any], Any] = str
    """Returns the string for a value, or raises ValueError."""
    wire: type = str
    """The type that is sent: ``str`` or ``bytes``."""
    is_secret: bool = False
    """Whether values must not appear in schemas."""


_ANY_ADDRESS = {"IPvAnyAddress": "Address", "IPvAnyInterface": "Interface", "IPvAnyNetwork": "Network"}
"""pydantic's types for either version of IP, each with the end of the names of its classes in ``ipaddress``."""
_SECRETS = {"SecretStr": str, "SecretBytes": bytes}
"""pydantic's secret types, each with the type that is sent."""
_MAX_FRACTION_LENGTH = 2 * 4300 + 2
"""The length of a sign, a slash, and two integers of 4,300 digits. That is Python's default limit."""
_MAX_MASK_LENGTH = len("255.255.255.255")


def text_type(cls: type) -> TextType | None:
    """Return how the values of a class are sent; None if they are not sent as a string."""
    library = (cls.__module__ or "").partition(".")[0]
    name = cls.__name__
    if library == "pathlib" and hasattr(cls, "as_posix"):
        return TextType((cls,), cls, operator.methodcaller("as_posix"))
    if library == "fractions" and name == "Fraction":
        return TextType((cls,), functools.partial(_read_fraction, cls))
    if library == "zoneinfo" and name == "ZoneInfo":
        return TextType((cls,), _read_zone, _zone_key)
    if library == "pydantic" and name in _ANY_ADDRESS:
        ipaddress = importlib.import_module("ipaddress")
        classes = tuple(getattr(ipaddress, f"IPv{number}{_ANY_ADDRESS[name]}") for number in (4, 6))
        return TextType(classes, functools.partial(_read_address, cls))
    if library == "ipaddress":
        return TextType((cls,), functools.partial(_read_address, cls))
    if library == "pydantic" and name in _SECRETS:
        return TextType((cls,), cls, operator.methodcaller("get_secret_value"), _SECRETS[name], is_secret=True)
    if library == "pydantic" and name == "NameEmail":
        if importlib.util.find_spec("email_validator") is None:
            raise Unsupported("it needs the package email-validator")
        return TextType((cls,), functools.partial(_read_name_email, cls), _write_name_email)
    return TextType((cls,), cls) if is_url_class(cls) else None


def _read_fraction(cls: type, text: str) -> Any:
    if len(text) > _MAX_FRACTION_LENGTH:
        raise ValueError("too long")
    # `Fraction(text)` would also accept "1e999999999", and compute that huge number. `int` rejects exponents.
    return cls(*map(int, text.split("/", 1)))


def _read_address(cls: type, text: str) -> Any:
    # ipaddress caches every way of writing a mask, with any number of leading zeros, so a peer could fill the memory.
    if len(text.partition("/")[2]) > _MAX_MASK_LENGTH:
        raise ValueError("the mask is too long")
    return cls(text)


def _read_name_email(cls: Any, text: str) -> Any:
    """Parse pydantic's ``NameEmail`` from a text such as ``Ada <ada@example.org>``."""
    name, separator, email = text.removesuffix(">").rpartition(" <")
    if not separator or not text.endswith(">") or "\r" in name or "\n" in name:
        raise ValueError("expected a name and an address, on one line")
    # If the name has an @, `str()` of a NameEmail puts the name in quotes, but does not escape the quotes inside it.
    # The name `" <eve@example.org>, "` would then give a text that a mail program reads as two addresses.
    if '"' in name and "@" in name:
        raise ValueError("the name has both a quotation mark and an @")
    if importlib.import_module("pydantic").validate_email(email)[1] != email:
        raise ValueError("the address is not in its normal form")
    return cls(name, email)


def _write_name_email(value: Any) -> str:
    text = f"{value.name} <{value.email}>"
    if _read_name_email(type(value), text) != value:
        raise ValueError("the address is not valid")
    return text


def _zone_key(zone: Any) -> Any:
    if zone.key is None:
        raise ValueError("it was read from a file, and has no key")
    return zone.key


def _read_zone(key: str) -> Any:
    if key not in zone_keys():  # ZoneInfo would look for a file or a package with a name that the peer has chosen
        raise ValueError("not a time zone")
    return zoneinfo.ZoneInfo(key)
