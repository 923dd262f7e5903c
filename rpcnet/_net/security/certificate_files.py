"""Reads the files behind ``Security.files``, and reloads them when they change.

The files are an organisation's trusted authorities, this node's certificate and key, and the gossip keys, which encrypt
membership datagrams. Certificates are renewed while nodes run, so a node must pick up new files without a restart.

The rules of this file:

* Every problem with a file is reported when the file is first read, with its name and the rule that it breaks.
* Before a connection is opened or accepted, the files are checked, at most once a second, and changed files are read
  again.
* If a changed file cannot be used, for instance because it is half-written, the previous content stays in force. The
  problem is logged once, but the file is tried at every check, because time or a change of its mode may make it valid.
* The authorities, the certificate with its key, and the gossip keys are replaced independently. So a new file of
  authorities takes effect even if it no longer trusts this node's own certificate: a peer that has lost its trust must
  be rejected from then on.
* A new certificate must identify the same node of the same cluster.
* A warning is logged before a certificate expires; see ``_warn_of_expiry``.
"""

from __future__ import annotations

import base64
import logging
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from rpcnet._core.keys.keyring import KEY_BYTES, MAX_KEYS, GossipKey
from rpcnet._util.hidden import hides_variables
from rpcnet.errors import SecurityError

from .certificates import (
    Credentials,
    NodeIdentity,
    PrivateKey,
    check_validity,
    identity_in,
    is_authority,
    key_flaw,
    validity_of,
)
from .secrets_file import MAX_FILE_BYTES, read_key_lines, read_private, refuse_key_as_path, without_bom
from .signatures import can_sign

if TYPE_CHECKING:
    from .authorities import TrustedAuthorities

_CHECK_INTERVAL = 1.0
_MAX_CHAIN_BYTES = 12 << 10
"""The room for certificates in the first flight of a handshake, next to its other messages."""
_NEVER = float("inf")  # A time that never comes. Its negative is a time that has always passed.
_DAY = 86400.0
_WARN_PART = 0.2
_MAX_WARN_SECONDS = 30 * _DAY

log = logging.getLogger("rpcnet.security")

Stamp = tuple[tuple[int, int, int] | None, ...]
"""The modification time, size and inode of each of some files, or None for a missing file. Shows that they changed."""


class _Watched[T](msgspec.Struct, eq=False):
    """A value that is read from some files, with the stamp that the files had just before they were read."""

    paths: tuple[Path, ...]
    read: Callable[[], T]
    stamp: Stamp
    value: T
    reported: tuple[Stamp, str] | None = None
    """The stamp and the error of the last failed reload, so that the same failure is logged only once."""

    @classmethod
    def of(cls, paths: tuple[Path, ...], read: Callable[[], T]) -> _Watched[T]:
        """Read the value for the first time. The stamp is taken first, so a change during the read is noticed later."""
        return cls(paths, read, _stamp(paths), read())

    def reload(self) -> bool:
        """Read the files again if they have changed; return whether there is a new value."""
        stamp = _stamp(self.paths)
        if stamp == self.stamp:
            return False
        try:
            self.value = self.read()
        except SecurityError as error:
            if self.reported != (stamp, str(error)):
                self.reported = stamp, str(error)
                log.warning("%s; the previous content stays in force", error)
            return False  # The old stamp stays, so the next check tries the files again.
        self.stamp = stamp
        self.reported = None
        return True


def _stamp(paths: tuple[Path, ...]) -> Stamp:
    return tuple(map(_file_stamp, paths))


def _file_stamp(path: Path) -> tuple[int, int, int] | None:
    try:
        about = path.stat()
    except OSError:
        return None
    return about.st_mtime_ns, about.st_size, about.st_ino


class CertificateFiles:
    """The trusted authorities, this node's identity and the gossip keys, from files that may change.

    Args:
        ca: the authorities.
        cert: this node's certificate, and those between it and an authority.
        key: its private key.
        gossip_keys: the keys of membership datagrams; None if this process is not in a cluster.

    Raises:
        SecurityError: a file cannot be used; the message names it and the rule.
    """

    def __init__(self, ca: Path, cert: Path, key: Path, gossip_keys: Path | None, *, now: float) -> None:
        self.paths = (ca, cert, key)
        """The files that a client needs."""
        self.gossip_path = gossip_keys
        self._cert_path = cert
        self._key_path = key
        self._now = now  # The wall-clock time of the latest check, at which certificates must be valid.
        self._identity: NodeIdentity | None = None  # None during the first read, when any identity is accepted.
        self._trusted = _Watched.of((ca,), lambda: _read_authorities(ca))
        self._credentials = _Watched.of((cert, key), self._read_credentials)
        self._gossip = None if gossip_keys is None else _Watched.of((gossip_keys,), lambda: _read_keys(gossip_keys))
        self._checked_at = -_NEVER
        self._warn_at = -_NEVER
        """The wall-clock time before which the expiry is not logged again."""
        self.generation = 0
        """How often the content of a file has been replaced. Users compare it to know when their caches are stale."""
        self.identity = self._identity = identity_in(self.credentials.certificate, self._what)
        """The node that the certificate identifies; never changes."""
        self._expiring = self.trusted.first_to_expire(self.credentials.certificate, self.credentials.chain)
        """The certificate that expires first: this node's own, or that of one of its issuers."""
        self._check_issuer()

    @property
    def _what(self) -> str:
        """How error messages refer to this node's certificate."""
        return f"certificate file {self._cert_path}: the certificate"

    @property
    def trusted(self) -> TrustedAuthorities:
        return self._trusted.value

    @property
    def credentials(self) -> Credentials:
        """This node's certificate and key."""
        return self._credentials.value

    @property
    def gossip_keys(self) -> tuple[GossipKey, ...]:
        """The keys of membership datagrams, beginning with the key that encrypts; empty without such a file."""
        return () if self._gossip is None else self._gossip.value

    @property
    def expires_at(self) -> float:
        """When the certificate or one of its issuers expires, in seconds since 1970."""
        return validity_of(self._expiring)[1]

    def refresh(self, now: float, wall_now: float) -> int:
        """Read changed files again, unless the last check was less than a second ago; return :attr:`generation`.

        Args:
            now: the time of any clock, in seconds. It only spaces the checks.
            wall_now: seconds since 1970.
        """
        # A negative difference means that `now` comes from another clock than last time, so the files are checked.
        was_just_checked = 0.0 <= now - self._checked_at < _CHECK_INTERVAL
        if not was_just_checked:
            self._checked_at = now
            self._now = wall_now
            self._reload()
        self._warn_of_expiry(wall_now)
        return self.generation

    def _reload(self) -> None:
        """Read the changed files again, and count the replaced values in :attr:`generation`."""
        replaced = 0
        for watched in (self._trusted, self._credentials):
            if watched.reload():
                replaced += 1
        if replaced:
            self._expiring = self.trusted.first_to_expire(self.credentials.certificate, self.credentials.chain)
            self._warn_at = -_NEVER  # The new certificate gets its own warning about its expiry.
            try:  # Unlike at the start, a failure is only logged, because the new files must take effect anyway.
                self._check_issuer()
            except SecurityError as error:
                log.warning("%s; nodes with the same file of authorities will refuse this one", error)
        if self._gossip is not None and self._gossip.reload():
            replaced += 1
        self.generation += replaced

    def _warn_of_expiry(self, now: float) -> None:
        """Warn once a day in the last fifth of the certificate's life, but at most 30 days ahead of its expiry.

        Issuers such as cert-manager renew with a third of the life left, so a renewal that works causes no warning.
        """
        begins, expires = validity_of(self._expiring)
        # The next warning is never scheduled more than a day ahead, so a later time shows that the clock was changed.
        was_clock_set_back = self._warn_at > now + _DAY
        if was_clock_set_back:
            self._warn_at = now + _DAY
        warning_period = min(_WARN_PART * (expires - begins), _MAX_WARN_SECONDS)
        if now < max(self._warn_at, expires - warning_period):
            return
        what = self._what
        when = f"{self._expiring.not_valid_after_utc:%Y-%m-%d %H:%M:%S} UTC"
        if is_authority(self._expiring):
            what += f" of its authority {self._expiring.subject.rfc4514_string()!r}"
        if now < expires:
            self._warn_at = min(now + _DAY, expires)
            log.warning("%s expires at %s; renew it", what, when)
        else:
            self._warn_at = now + _DAY
            log.error("%s expired at %s; no connection can be opened until it is renewed", what, when)

    def _check_issuer(self) -> None:
        """Raise SecurityError unless this node's own certificate comes from an authority that it trusts."""
        self.trusted.verify(self.credentials.certificate, self.credentials.chain, self._now, self._what)

    def _read_credentials(self) -> Credentials:
        """Read and check the certificate and its key. On a reload, the identity must not have changed."""
        cert = self._cert_path
        key = self._key_path
        certificate, *chain = read_certificates(cert, "certificate file")
        size = sum(len(member.public_bytes(Encoding.DER)) for member in (certificate, *chain))
        if size > _MAX_CHAIN_BYTES:
            raise SecurityError(f"certificate file {cert}: {size} bytes; a chain may have {_MAX_CHAIN_BYTES}")
        check_validity(certificate, self._now, self._what)
        private_key = read_key(key)
        if private_key.public_key() != certificate.public_key():
            raise SecurityError(f"key file {key}: does not match the first certificate in {cert}")
        if not can_sign(private_key, certificate):
            raise SecurityError(f"key file {key}: its signatures cannot be verified with the certificate in {cert}")
        if self._identity is not None and (identity := identity_in(certificate, self._what)) != self._identity:
            was = self._identity.uri
            raise SecurityError(
                f"certificate file {cert}: now belongs to {identity.uri}, not to {was}; restart the node"
            )
        # `_NEVER` is the time to renew these credentials: they are only replaced when their files change.
        return Credentials(certificate, private_key, _NEVER, tuple(chain))


def _read_authorities(path: Path) -> TrustedAuthorities:
    from .authorities import TrustedAuthorities  # noqa: PLC0415 - a shared secret does not need pyOpenSSL

    certificates = read_certificates(path, "authorities' file")
    for certificate in certificates:
        if not is_authority(certificate):
            raise SecurityError(
                f"authorities' file {path}: contains a certificate that does not belong to an authority"
            )
    return TrustedAuthorities(certificates)


def read_certificates(path: Path, what: str) -> list[x509.Certificate]:
    """Return the certificates in a PEM file.

    Args:
        path: the file.
        what: the file's description in errors.

    Raises:
        SecurityError: the file cannot be read, or contains something else.
    """
    try:
        with path.open("rb") as file:
            return x509.load_pem_x509_certificates(without_bom(file.read(MAX_FILE_BYTES)))
    except OSError as error:
        raise SecurityError(f"{what} {path}: {error.strerror or error}") from error
    except ValueError:
        raise SecurityError(f"{what} {path}: must hold certificates as PEM") from None


@hides_variables
def read_key(path: Path) -> PrivateKey:
    """Return the private key in a PEM file.

    Raises:
        SecurityError: the file cannot be read, is encrypted or accessible to others, or has an unsupported kind of key.
    """
    what = f"key file {path}"
    try:
        key = load_pem_private_key(without_bom(read_private(path, what)), password=None)
    except OSError as error:
        raise SecurityError(f"{what}: {error.strerror or error}") from error
    except TypeError:
        raise SecurityError(f"{what}: must not be encrypted") from None
    except ValueError, UnsupportedAlgorithm:
        raise SecurityError(f"{what}: must hold a private key as PEM") from None
    flaw = key_flaw(key)
    if flaw is not None:
        raise SecurityError(f"{what}: has {flaw}")
    return key  # type: ignore[return-value]  # key_flaw has checked its type


@hides_variables
def _read_keys(path: Path) -> tuple[GossipKey, ...]:
    """Return the gossip keys in a file, in the order of its lines."""
    keys: dict[int, GossipKey] = {}
    for where, text in read_key_lines(path):
        key = _gossip_key(text, where)
        if key.key_id in keys:
            raise SecurityError(f"{where}: has the same id as a key above; generate another")
        keys[key.key_id] = key
    if not 1 <= len(keys) <= MAX_KEYS:
        raise SecurityError(
            f"gossip keys' file {path}: has {len(keys)} keys; it must have 1 to {MAX_KEYS}, one on each line"
        )
    return tuple(keys.values())


def _gossip_key(text: str, where: str) -> GossipKey:
    try:
        secret = base64.b64decode(text, validate=True)
    except ValueError:  # also raised for characters that are not ASCII
        secret = b""  # This is rejected below, with the same message as a key of the wrong length.
    try:
        return GossipKey.of(secret)
    except SecurityError:
        raise SecurityError(
            f"{where}: must be {KEY_BYTES} random bytes as base64, as `openssl rand -base64 32` prints"
        ) from None


def path_of(value: object, field: str) -> Path:
    """Return a setting as a path.

    Raises:
        SecurityError: it is not a path.
    """
    # The value may be the keys themselves, so this message must not show it.
    if isinstance(value, Collection) and not isinstance(value, str):
        raise SecurityError(f"{field}: must be the path of a file, not {type(value).__name__}")
    if not isinstance(value, (str, os.PathLike)) or not os.fspath(value):
        raise SecurityError(f"{field} = {value!r}: must be the path of a file")
    refuse_key_as_path(Path(value), field)
    return Path(value)
