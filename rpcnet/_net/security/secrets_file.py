"""Checks that a secret is strong enough, and reads the files that contain secrets and keys.

There are two kinds of files. The *user's file* holds the default secret for experiments on one machine, and rpcnet
creates it. An *administrator's file* is named in the settings, and holds a private key or the *gossip keys*, which
encrypt membership datagrams.

The rules of this file:

* A secret needs 128 bits of entropy. The estimate is its length times the bits of the alphabet in use, where a repeated
  pattern counts once. At least eight different characters are required.
* The user's file is created atomically: it is written under another name and linked into place. If another process was
  faster, the file of that process is used.
* A file that others may read, that belongs to another user or that is not a regular file is rejected, never repaired.
* The user's file must not be a link, and only that user may read it. An administrator's file may be a link, belong to
  root and be readable by its group, because this is how Kubernetes Secrets and systemd's ``LoadCredential=`` reach
  processes that do not run as root.
* Windows has no modes, and its access control lists are not checked. There, the user's file is in ``%LOCALAPPDATA%``,
  which other users cannot read.
* A byte-order mark, which some editors add, is not part of the secret in a file. Other stray characters that were
  probably added by accident are reported but kept, because a running cluster has derived its keys from them.
"""

from __future__ import annotations

import codecs
import math
import os
import secrets
import stat
import string
import sys
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from rpcnet._util.late_regex import compile_later
from rpcnet._util.text import decode_text, unquoted
from rpcnet.errors import SecurityError

MAX_FILE_BYTES = 1 << 20
"""The read limit of files with keys or certificates."""

_NEEDED_BITS = 128
_NEEDED_KINDS = 8  # How many different characters a secret must have.
_ROOT = 0
_O_NOFOLLOW = getattr(os, "O_NOFOLLOW", 0)  # Windows lacks both flags.
_O_NONBLOCK = getattr(os, "O_NONBLOCK", 0)
_ADVICE = 'use what `python -c "import secrets; print(secrets.token_urlsafe(32))"` prints'
_DIGITS = frozenset(string.digits)
_HEXADECIMAL = frozenset(string.hexdigits)
_LOWER = frozenset(string.ascii_lowercase)
_UPPER = frozenset(string.ascii_uppercase)
_BASE64 = _DIGITS | _LOWER | _UPPER | frozenset("+/-_=")
_OTHER_CHARACTERS = 33  # The printable ASCII characters that are neither letters nor digits.
_KEY_TEXT = compile_later(r"-----BEGIN|LS0tLS1CRUdJT|[A-Za-z0-9+/]{38,}=(?![\w/.])")
"""Matches a key: PEM, PEM encoded as base64, or a gossip key.

A gossip key has 43 characters before its ``=``. Fewer are accepted, because ``Path`` merges slashes that follow each
other.
"""


def check_strength(secret: str | bytes, what: str) -> bytes:
    """Return a secret as bytes.

    Args:
        secret: text, or bytes.
        what: its description in errors, which never show the secret.

    Raises:
        SecurityError: its estimated entropy is below 16 bytes, or it is not valid text.
    """
    if not isinstance(secret, (str, bytes)):
        raise SecurityError(f"{what} must be str or bytes, not {type(secret).__name__}")
    try:
        material = secret.encode() if isinstance(secret, str) else bytes(secret)
    except UnicodeEncodeError:
        raise SecurityError(f"{what} is not UTF-8; if it comes from a file in UTF-16, save that as UTF-8") from None
    once = _without_repetition(material)
    if len(set(once)) < _NEEDED_KINDS or _bits(once) < _NEEDED_BITS:
        raise SecurityError(f"{what} is too weak: it must have at least 16 bytes of entropy; {_ADVICE}")
    return material


def refuse_key_as_path(path: Path, setting: str) -> None:
    """Reject a key that was given in place of its file, before an error shows it as the name of a missing file.

    Raises:
        SecurityError: the path looks like a key, and does not exist.
    """
    if _KEY_TEXT.search(path.as_posix()) and not os.path.lexists(path):
        raise SecurityError(f"{setting}: must be the path of a file, not its content")


def derive_key(material: bytes, cluster: str, purpose: str, size: int) -> bytes:
    """Derive the key for one cluster and one purpose from a secret."""
    info = f"rpcnet v1 {purpose}".encode()
    return HKDF(algorithm=hashes.SHA256(), length=size, salt=cluster.encode(), info=info).derive(material)


def _without_repetition(material: bytes) -> bytes:
    """Return the pattern of a secret that only repeats one, such as ``abc`` for ``abcabcab``; else the whole secret."""
    for period in range(1, len(material) // 2 + 1):
        if material.startswith(material[period:]):  # Shifted by `period` bytes, the secret matches itself.
            return material[:period]
    return material


def _bits(material: bytes) -> float:
    """Estimate the entropy of a secret in bits. Anything but printable text counts as random bytes."""
    try:
        text = material.decode()
    except UnicodeDecodeError:
        return 8.0 * len(material)
    if not text.isprintable():
        return 8.0 * len(material)
    return math.log2(_alphabet_size(set(text))) * len(text)


def _alphabet_size(used: set[str]) -> int:
    """Guess the size of the alphabet from which a secret with these characters was drawn."""
    if used <= _DIGITS:
        return 10
    if used <= _HEXADECIMAL:
        return 16
    both_cases = bool(used & _LOWER) and bool(used & _UPPER)
    if used <= _BASE64 and both_cases:
        return 64
    size = sum(len(alphabet) for alphabet in (_DIGITS, _LOWER, _UPPER) if used & alphabet)
    return size + (0 if used <= _DIGITS | _LOWER | _UPPER else _OTHER_CHARACTERS)


def secret_path() -> Path:
    """Return the path of the user's file."""
    directory = Path(os.environ.get("XDG_DATA_HOME", ""))
    if not directory.is_absolute():  # The variable is not set, or has a relative path, which XDG says to ignore.
        if sys.platform == "win32":
            directory = Path(os.environ.get("LOCALAPPDATA") or Path.home() / "AppData" / "Local")
        else:
            directory = Path.home() / ".local" / "share"
    return directory / "rpcnet" / "secret"


def read_or_create_secret(path: Path | None = None) -> bytes:
    """Return this user's secret, creating it if there is none.

    Raises:
        SecurityError: it cannot be read or created, or others can read it; the message names the file.
    """
    location = secret_path() if path is None else path
    try:
        if not os.path.lexists(location):
            _create(location)
        return check_strength(_read(location), f"the secret in {location}")
    except OSError as error:
        raise SecurityError(f"secret file {location}: {error.strerror or error}") from error


def _create(location: Path) -> None:
    """Create the user's file with a random secret, unless another process does so first."""
    location.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = location.with_name(f"{location.name}.{os.getpid()}.{secrets.token_hex(4)}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "w", encoding="ascii") as file:
            file.write(secrets.token_urlsafe(32) + "\n")
            file.flush()
            os.fsync(file.fileno())
        try:
            # Neither call replaces an existing file. Windows needs `rename`, because it could not remove the draft's
            # link while another process has the file open.
            if sys.platform == "win32":
                draft.rename(location)
            else:
                os.link(draft, location)
        except FileExistsError:
            return  # another process was faster; its secret is used
    finally:
        draft.unlink(missing_ok=True)


def _read(location: Path) -> bytes:
    """Return the secret in the user's file."""
    if sys.platform == "win32" and location.is_symlink():
        raise SecurityError(f"secret file {location}: must be a regular file")
    # Without O_NONBLOCK, opening a named pipe would wait for a writer, before `_read_checked` can reject it.
    descriptor = os.open(location, os.O_RDONLY | _O_NOFOLLOW | _O_NONBLOCK)
    forbidden = stat.S_IRWXG | stat.S_IRWXO
    content = _read_checked(descriptor, f"secret file {location}", location, forbidden, allows_root=False)
    return without_bom(content).strip()


def read_private(location: Path, what: str) -> bytes:
    """Return the content of a file with an administrator's secret.

    Args:
        location: the file, or a link to it.
        what: its description in errors.

    Raises:
        SecurityError: it is not a regular file, belongs to neither this user nor root, is readable by others than its
            group, or writable by others than its owner; the message names the file and the rule, and shows nothing of
            the content.
        OSError: it cannot be read.
    """
    descriptor = os.open(location, os.O_RDONLY | _O_NONBLOCK)
    forbidden = stat.S_IRWXO | stat.S_IWGRP | stat.S_IXGRP
    return _read_checked(descriptor, what, location, forbidden, allows_root=True)


def read_key_lines(path: Path) -> Iterator[tuple[str, str]]:
    """Yield a pair for each key in a file of gossip keys: its file and line for messages, and its text in base64.

    Raises:
        SecurityError: the file cannot be read, or others may read or change it.
    """
    what = f"gossip keys' file {path}"
    try:
        lines = decode_text(read_private(path, what), errors="replace").split("\n")
    except OSError as error:
        raise SecurityError(f"{what}: {error.strerror or error}") from error
    for number, line in enumerate(lines, 1):
        # A line may have a comment, and its key may be in quotes.
        if text := unquoted(line.partition("#")[0]):
            yield f"{what}, line {number}", text


def without_bom(data: bytes) -> bytes:
    """Return the ASCII text of a file without its byte-order mark; other content is returned unchanged.

    Keys are derived from the result. So for any content of a secret file, the result must never change.
    """
    is_marked = data.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE))
    try:
        text = decode_text(data).encode("ascii") if is_marked else data
    except ValueError:
        return data
    return data if b"\0" in text else text


def _read_checked(descriptor: int, what: str, location: Path, forbidden: int, *, allows_root: bool) -> bytes:
    """Check the type, owner and mode of an open file, and return its content. Always closes the descriptor.

    Args:
        descriptor: the open file.
        what: its description in errors.
        location: its path, for the advice in an error.
        forbidden: the permission bits that it must not have.
        allows_root: whether it may belong to root instead of this user.
    """
    try:
        about = os.fstat(descriptor)
        if not stat.S_ISREG(about.st_mode):
            raise SecurityError(f"{what}: must be a regular file")
        if sys.platform != "win32":
            if about.st_uid != os.geteuid() and not (allows_root and about.st_uid == _ROOT):
                raise SecurityError(f"{what}: must belong to the user who runs this process")
            if about.st_mode & forbidden:
                raise SecurityError(f"{what}: must not be accessible to others; {_how_to_close(location, forbidden)}")
        with open(descriptor, "rb", closefd=False) as file:
            return file.read(MAX_FILE_BYTES)
    finally:
        os.close(descriptor)


def _how_to_close(location: Path, forbidden: int) -> str:
    """Return advice on how to take the forbidden permissions from a file."""
    if (location.parent / "..data").is_symlink():  # how Kubernetes mounts a Secret, read-only
        return "mount the Secret with `defaultMode: 0440`, and set `fsGroup` for the pod"
    return f"run `chmod {600 if forbidden & stat.S_IRGRP else 640} {location}`"
