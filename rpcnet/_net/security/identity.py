"""Identity: which nodes may join a cluster, and how a node proves its name.

A :class:`Security` holds the credentials of a cluster. It provides the *gossip keys*, which encrypt membership
datagrams, and it issues and verifies the certificates with which both ends of each QUIC connection prove their names.
There are two implementations: :class:`_SharedSecret` and :class:`_Files`.

The rules of this file:

* There is no mode without encryption.
* One secret is enough for a cluster. HKDF-SHA256 derives from it the first gossip key, and the key of the cluster's
  certificate authority. The authority's certificate has fixed dates and a fixed serial number, so every process creates
  the same certificate. Each process then issues itself a key and a certificate, in memory.
* Alternatively, a cluster uses an organisation's own files. The organisation's authority then decides who may join, and
  each certificate names the cluster and the node. A certificate may also name only a prefix of node names; its holder
  then adds a *claim* of the name that it has chosen (``certificates.py``).
* Secrets never appear in a repr, an error, a log or the variables of a stack (see ``_util/hidden.py``), and cannot be
  pickled.
"""

from __future__ import annotations

import datetime as dt
import math
import os
import re
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any, NoReturn
from urllib.parse import quote

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.x509.oid import NameOID

from rpcnet._net.addresses import is_loopback, parse_address
from rpcnet._net.variables import SECRET_VARIABLE, cluster_from_environment, secret_from_environment
from rpcnet._util.hidden import Hidden, hides_variables
from rpcnet._util.randomness import random_name
from rpcnet._util.text import unquoted
from rpcnet.errors import ConfigError, SecurityError

from .certificates import (
    MAX_KNOWN,
    MAX_NAME,
    Credentials,
    NodeIdentity,
    check_validity,
    identity_in,
    issue_authority,
    issue_leaf,
    parse_certificate,
    proved_name,
    split_claim,
    with_claim,
)
from .sealing import GossipKey
from .secrets_file import check_strength, derive_key, read_or_create_secret

if TYPE_CHECKING:
    from .certificate_files import CertificateFiles

__all__ = [
    "Credentials",
    "Security",
    "default_name",
    "export_security",
    "files_of",
    "has_expired",
    "has_other_secret",
    "holder_of",
    "import_security",
]

# The certificates that a process issues itself with a shared secret.
_VALID_SECONDS = 7 * 86400.0
_SKEW_SECONDS = 3600.0  # A certificate is backdated by this much, for peers whose clocks are behind.
_RENEW_AFTER_SECONDS = 5 * 86400.0
_CA_FROM = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
_CA_UNTIL = dt.datetime(2049, 12, 31, tzinfo=dt.UTC)
_CA_SERIAL = 1
_CLUSTER_RULE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_PEER = "the peer's certificate"


class Security(ABC):
    """Decides which nodes may join a cluster; can be shared between nodes.

    Created by :meth:`default`, :meth:`shared_secret` or :meth:`files`.
    """

    __slots__ = ("_cluster",)

    def __init__(self, cluster: str) -> None:
        if not _CLUSTER_RULE.fullmatch(cluster):
            raise ConfigError(f"cluster = {cluster!r}: must be 1 to 64 letters, digits, dots, dashes or underscores")
        self._cluster = cluster

    @staticmethod
    @hides_variables
    def default(*, cluster: str | None = None) -> Security:
        """Return the security for experiments on one machine: from ``RPCNET_SECRET``, or a secret of this user.

        The user's secret is a file in the data directory (``$XDG_DATA_HOME/rpcnet/secret``, or
        ``~/.local/share/rpcnet/secret``), created with mode 0600 if it is missing. With this secret, a node can bind
        only loopback addresses.

        Args:
            cluster: the cluster's name; two clusters never merge, even with the same secret. By default
                ``RPCNET_CLUSTER``, or ``"rpcnet"``.

        Raises:
            SecurityError: the secret is too weak, or others may read the file; the message names the rule.
        """
        cluster = cluster_from_environment() if cluster is None else cluster
        from_environment = secret_from_environment()
        if from_environment:
            return _SharedSecret(check_strength(from_environment, "RPCNET_SECRET"), cluster, loopback_only=False)
        return _SharedSecret(read_or_create_secret(), cluster, loopback_only=True)

    @staticmethod
    @hides_variables
    def shared_secret(secret: str | bytes, *, cluster: str = "rpcnet") -> Security:
        """Return the security of a cluster whose nodes share one secret.

        Args:
            secret: at least 16 bytes of entropy, as ``python -c "import secrets; print(secrets.token_urlsafe(32))"``
                prints. The entropy is estimated from the length and the kinds of characters; a repeated pattern counts
                once. Enough are 32 hexadecimal digits, 22 letters and digits of both cases, or 16 random bytes.
            cluster: the cluster's name; two clusters never merge, even with the same secret.

        Raises:
            SecurityError: the secret is too weak.
            ConfigError: the cluster's name contains invalid characters.
        """
        return _SharedSecret(check_strength(secret, "the shared secret"), cluster, loopback_only=False)

    @staticmethod
    @hides_variables
    def files(
        *,
        ca: str | os.PathLike[str],
        cert: str | os.PathLike[str],
        key: str | os.PathLike[str],
        gossip_keys: str | os.PathLike[str] | None = None,
    ) -> Security:
        """Return the security of an organisation's own authority, from PEM files.

        The certificate's subject alternative names must contain exactly one URI of the form ``rpcnet://<cluster>/<node
        name>``, which identifies the node. It must be valid for digital signatures, and for both servers and clients.
        Keys may be Ed25519, ECDSA with P-256 or P-384, or RSA with at least 2048 bits.

        With ``rpcnet://<cluster>/<prefix>*``, replicas can share the certificate: each may have any name that begins
        with the prefix, and by default gets a random one. The prefix cannot be empty, and a literal ``*`` in a name is
        written as ``%2A``. Wildcard and ordinary certificates work together in one cluster.

        Files with keys may belong to root. So a process can read them from a Kubernetes Secret with ``defaultMode:
        0440`` and ``fsGroup``, or from systemd with ``LoadCredential=``.

        The files are checked when a connection is opened, at most once a second, and by nodes and servers also every
        ten seconds. Changes apply to new connections; open ones continue. If a changed file cannot be used, that is
        logged and the previous content stays in force.

        A node checks its gossip keys more often. If they have changed, they replace its key ring, as if they had been
        changed with ``node.keys``: the newest change wins, whichever way it came, and spreads to the other nodes. So
        complete every step of a rotation (add a line; put it first; remove the old one) on all nodes before the next
        one. When a node starts, it uses the keys in the file, and then the ring of the node that it joins through, if
        that ring was ever changed.

        Args:
            ca: the certificates of the trusted authorities; they need not be roots.
            cert: this node's certificate, followed by those between it and an authority, if any.
            key: its private key, not encrypted; only its owner and its group may have access.
            gossip_keys: the keys of membership datagrams, the same on every node of the cluster. Each line is one key,
                32 random bytes as base64 (``openssl rand -base64 32``). The first one encrypts, and all of them
                decrypt. Empty lines are ignored, and a ``#`` starts a comment. Only the file's owner and its group may
                have access. Required for nodes of a cluster; other processes need none.

        Raises:
            SecurityError: a file cannot be read, the key does not match, or the certificate has expired, has no such
                name or is not from one of the authorities; the message names the file and the rule.
        """
        from .certificate_files import CertificateFiles, path_of  # noqa: PLC0415 - most programs have no such files

        paths = (path_of(ca, "ca"), path_of(cert, "cert"), path_of(key, "key"))
        keys = None if gossip_keys is None else path_of(gossip_keys, "gossip_keys")
        return _Files(CertificateFiles(*paths, keys, now=time.time()))

    @property
    def cluster(self) -> str:
        """The name of the cluster."""
        return self._cluster

    @property
    def name(self) -> str | None:
        """The only name that a node may have with this security; None if it has a choice."""
        return None

    @property
    def name_prefix(self) -> str:
        """What every name must begin with; empty if any name can be claimed, as with a shared secret."""
        return self.name or ""

    @property
    def expires_at(self) -> float:
        """When the certificate or one of its issuers expires, in seconds since 1970; infinite with a shared secret."""
        return math.inf

    @property
    def has_gossip_keys(self) -> bool:
        """Whether a cluster node can use this security; without gossip keys, only clients and other servers can."""
        return True

    @property
    def issues_per_process(self) -> bool:
        """Whether each process has a certificate of its own, so that the same certificate means the same process."""
        return False

    @property
    @abstractmethod
    def gossip_keys(self) -> tuple[GossipKey, ...]:
        """The keys of membership datagrams; the first one encrypts.

        Raises:
            SecurityError: there are none.
        """

    def reset_key(self, location: str) -> bytes:
        """Return the key for stateless resets, with which a restarted process ends the connections of its predecessor.

        A stateless reset (RFC 9000, section 10.3) tells a peer that its connection no longer exists. The peer only
        believes it if it has a token that was derived from this key, so the key must be the same after a restart.

        Args:
            location: names the host and the address; two running processes never have the same location.
        """
        return derive_key(self._lasting_secret(), self._cluster, f"stateless reset at {location}", 32)

    def _lasting_secret(self) -> bytes:
        """Return a secret that is the same after a restart; random bytes if this kind of security has none."""
        return os.urandom(32)

    def check_bind(self, address: str) -> None:  # noqa: B027 - most secrets are valid for every address
        """Reject an address that this security is not meant for.

        Raises:
            SecurityError: the secret is the user's own, and other machines can reach the address.
        """

    @abstractmethod
    def check_name(self, name: str) -> None:
        """Reject a name for which there can be no certificate.

        Raises:
            ConfigError: the name is empty or too long.
            SecurityError: the certificate belongs to another node.
        """

    def refresh(self, now: float, wall_now: float) -> int:
        """Reload files that have changed, and return a number that changes whenever something was reloaded.

        Args:
            now: the time of the caller's clock. The files are checked at most once a second, by this clock.
            wall_now: seconds since 1970.
        """
        return 0

    @abstractmethod
    def issue(self, name: str, now: float | None = None) -> Credentials:
        """Return a certificate for a node, with its key.

        Args:
            name: the node's name.
            now: seconds since 1970; by default the current time.

        Raises:
            ConfigError: the name is empty or too long.
            SecurityError: the certificate belongs to another node.
        """

    @abstractmethod
    def verify(
        self, certificate: x509.Certificate | None, chain: Sequence[x509.Certificate] = (), now: float | None = None
    ) -> str:
        """Return the name of the node that a peer's certificate identifies.

        The handshake verifies that the peer holds the certificate's key; everything else is checked here.

        Args:
            certificate: the peer's leaf certificate; None if it sent none.
            chain: the other certificates that it sent.
            now: seconds since 1970; by default the current time.

        Raises:
            SecurityError: the certificate does not prove a name of this cluster; the message says why.
        """

    def _name_in(self, certificate: x509.Certificate, claim: x509.Certificate | None = None) -> str:
        """Return the node name in a verified certificate or in its name claim, after checking the cluster."""
        identity = identity_in(certificate, _PEER)
        if identity.cluster != self._cluster:
            raise SecurityError(f"the peer belongs to cluster {identity.cluster!r}, not to {self._cluster!r}")
        return proved_name(identity, claim)

    def __reduce__(self) -> NoReturn:
        raise TypeError("rpcnet.Security holds secrets and cannot be pickled")


class _Files(Security):
    """The security of an organisation's own authority."""

    __slots__ = ("_files",)

    def __init__(self, files: CertificateFiles) -> None:
        super().__init__(files.identity.cluster)
        self._files = files

    @property
    def name(self) -> str | None:
        """The name in the certificate; None if the certificate has a prefix of names."""
        return None if self._files.identity.is_prefix else self.name_prefix

    @property
    def name_prefix(self) -> str:
        """The name or the prefix in the certificate."""
        return self._files.identity.name

    @property
    def expires_at(self) -> float:
        """The end of the validity of the files, as of the last check."""
        return self._files.expires_at

    @property
    def has_gossip_keys(self) -> bool:
        """Whether there is a file of gossip keys."""
        return bool(self._files.gossip_keys)

    @property
    def gossip_keys(self) -> tuple[GossipKey, ...]:
        """The keys in the file, as of the last check."""
        keys = self._files.gossip_keys
        if not keys:
            raise SecurityError("a node of a cluster needs keys for gossip; pass gossip_keys= to Security.files")
        return keys

    def check_name(self, name: str) -> None:
        """Reject every name that the certificate does not cover."""
        if not self._files.identity.covers(name):
            raise SecurityError(f"node name {name!r}: the certificate belongs to {self._files.identity}")
        _check_length(name)

    def _lasting_secret(self) -> bytes:
        return self._files.credentials.key_bytes()

    def refresh(self, now: float, wall_now: float) -> int:
        """Reload changed files."""
        return self._files.refresh(now, wall_now)

    def issue(self, name: str, now: float | None = None) -> Credentials:
        """Return the certificate and the key from their files."""
        self.check_name(name)
        credentials = self._files.credentials
        # A certificate for a prefix does not say which name this process has, so a claim of the name is appended.
        return credentials if self.name else with_claim(credentials, NodeIdentity(self._cluster, name))

    def verify(
        self, certificate: x509.Certificate | None, chain: Sequence[x509.Certificate] = (), now: float | None = None
    ) -> str:
        """Return the name in a certificate that was issued, directly or not, by a trusted authority."""
        if certificate is None:
            raise SecurityError("the peer sent no certificate")
        between, claim = split_claim(chain)  # The intermediate authorities, and the claim of a name if there is one.
        self._files.trusted.verify(certificate, between, time.time() if now is None else now, _PEER)
        return self._name_in(certificate, claim)

    def __repr__(self) -> str:
        return f"<rpcnet.Security of cluster {self._cluster!r} by files, for {self._files.identity}>"


class _SharedSecret(Security):
    """The security of a shared secret."""

    __slots__ = ("_authority", "_ca", "_gossip_keys", "_loopback_only", "_material")

    def __init__(self, material: bytes, cluster: str, *, loopback_only: bool) -> None:
        super().__init__(cluster)
        self._material = material  # The secret, as bytes.
        self._loopback_only = loopback_only
        self._gossip_keys = (GossipKey.of(derive_key(material, cluster, "gossip key", 32)),)
        self._ca = Ed25519PrivateKey.from_private_bytes(derive_key(material, cluster, "certificate authority", 32))
        """The private key of the cluster's authority."""
        self._authority = _issue_authority(self._ca, cluster)
        """The certificate of that authority."""

    @property
    def gossip_keys(self) -> tuple[GossipKey, ...]:
        """The key that is derived from the secret."""
        return self._gossip_keys

    @property
    def issues_per_process(self) -> bool:
        """Always true: no key is ever stored."""
        return True

    def _lasting_secret(self) -> bytes:
        return self._ca.private_bytes_raw()

    def check_bind(self, address: str) -> None:
        """Reject addresses that other machines can reach, if the secret is only this user's."""
        if self._loopback_only and not is_loopback(parse_address(address)[0]):
            raise SecurityError(
                f"bind address {address!r}: without a secret of its own a node binds loopback only; set RPCNET_SECRET "
                "or pass security=rpcnet.Security.shared_secret(...), the same on every machine of the cluster"
            )

    def check_name(self, name: str) -> None:
        """Reject a name that does not fit into a certificate."""
        _check_length(name)

    def issue(self, name: str, now: float | None = None) -> Credentials:
        """Create a key and a certificate for it."""
        self.check_name(name)
        moment = time.time() if now is None else now
        key = Ed25519PrivateKey.generate()
        certificate = issue_leaf(
            NodeIdentity(self._cluster, name),
            key,
            authority=self._authority,
            signer=self._ca,
            begins=moment - _SKEW_SECONDS,
            expires=moment + _VALID_SECONDS,
        )
        return Credentials(certificate, key, moment + _RENEW_AFTER_SECONDS, issued_at=moment)

    def verify(
        self, certificate: x509.Certificate | None, chain: Sequence[x509.Certificate] = (), now: float | None = None
    ) -> str:
        """Return the name in a certificate that was issued directly by this secret's authority."""
        if certificate is None:
            raise SecurityError("the peer sent no certificate")
        if any(issuer != self._authority for issuer in chain):
            raise SecurityError("the peer's certificate chain names another authority")
        try:
            _check_issuer(certificate, self._authority)
        except ValueError, TypeError, InvalidSignature:
            raise SecurityError(
                f"the peer's certificate was not issued for cluster {self._cluster!r} with this secret"
            ) from None
        check_validity(certificate, time.time() if now is None else now, _PEER)
        return self._name_in(certificate)

    def __repr__(self) -> str:
        kind = "this user's secret" if self._loopback_only else "shared secret"
        return f"<rpcnet.Security of cluster {self._cluster!r} by {kind}>"


def _check_length(name: str) -> None:
    if not name or len(quote(name, safe="")) > MAX_NAME:
        raise ConfigError(f"node name {name!r}: must have 1 to {MAX_NAME} characters, percent-encoded")


def default_name(security: Security, stem: str, rng: Random) -> str:
    """Return a name for a process that was given none.

    That is the name in its certificate, if it has one. Otherwise it is a random name that begins with ``stem``. If the
    certificate requires a prefix and ``stem`` lacks it, the prefix is put in front. For example, with the prefix
    ``web-``, the stems ``host1`` and ``web-host1`` both give a name that begins with ``web-host1``.
    """
    return security.name or random_name(security.name_prefix + stem.removeprefix(security.name_prefix), rng)


def holder_of(security: Security, name: str, leaf: bytes) -> str:
    """Return the name under which limits count a verified peer, given its name and its certificate as DER.

    A relay limits the tunnels of each peer. The holder of a certificate for a prefix could evade that limit by choosing
    many names, so all of these names count as ``prefix*``.
    """
    identity = identity_in(parse_certificate(leaf), _PEER) if isinstance(security, _Files) else None
    return f"{identity.name}*" if identity is not None and identity.is_prefix else name


def has_expired(security: Security, now: float, wall_now: float) -> bool:
    """Load a renewed certificate if there is one, and return whether the certificate has expired.

    The arguments are those of :meth:`Security.refresh`.
    """
    security.refresh(now, wall_now)
    return wall_now >= security.expires_at


def export_security(security: Security) -> Hidden[Mapping[str, Any]] | None:
    """Return what a worker process needs to make calls as its node; it may contain the secret.

    Returns None for a subclass of :class:`Security` that the application has defined.
    """
    if isinstance(security, _SharedSecret):
        public = {"cluster": security.cluster, "loopback_only": security._loopback_only}  # noqa: SLF001
        return Hidden({"material": security._material, **public})  # noqa: SLF001
    if isinstance(security, _Files):  # These paths omit the gossip keys, because a worker process does not gossip.
        return Hidden({"files": [os.fsencode(path) for path in security._files.paths]})  # noqa: SLF001
    return None


@hides_variables
def import_security(exported: Mapping[str, Any]) -> Security:
    """Return the security for the content of :func:`export_security`."""
    if "files" not in exported:
        return _SharedSecret(**exported)
    ca, cert, key = map(os.fsdecode, exported["files"])
    return Security.files(ca=ca, cert=cert, key=key)


def files_of(security: Security | None) -> dict[str, Path]:
    """Return the paths that :meth:`Security.files` was given, by parameter; an empty dict for another security."""
    if not isinstance(security, _Files):
        return {}
    files = security._files  # noqa: SLF001
    named = zip(("ca", "cert", "key", "gossip_keys"), (*files.paths, files.gossip_path), strict=True)
    return {name: path for name, path in named if path is not None}


def has_other_secret(security: Security | None) -> bool:
    """Return whether ``RPCNET_SECRET`` is set, although ``security`` is known to use other credentials."""
    if not (secret := os.environ.get(SECRET_VARIABLE)):
        return False
    if isinstance(security, _SharedSecret):
        # It is the same secret even if only the whitespace or the quotes around the variable's value differ.
        return security._material not in map(os.fsencode, (secret, secret.strip(), unquoted(secret)))  # noqa: SLF001
    return isinstance(security, _Files)


@lru_cache(maxsize=MAX_KNOWN)
def _check_issuer(certificate: x509.Certificate, authority: x509.Certificate) -> None:
    """Raise an error unless the authority has signed the certificate. Only successes are cached."""
    certificate.verify_directly_issued_by(authority)


def _issue_authority(key: Ed25519PrivateKey, cluster: str) -> x509.Certificate:
    """Return the authority's certificate, which is identical in every process with the same secret and cluster."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"rpcnet {cluster}"[:64])])
    return issue_authority(key, name, begins=_CA_FROM.timestamp(), expires=_CA_UNTIL.timestamp(), serial=_CA_SERIAL)
