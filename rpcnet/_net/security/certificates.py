"""The X.509 certificates of nodes: what they must contain, and how they are issued.

``identity.py`` uses this file both with a shared secret and with an organisation's own files; ``authorities.py``
verifies chains. A *leaf* is the certificate of a node, a server or a client, as opposed to that of an authority.

The rules of this file:

* A leaf has its name only in the subject alternative names (SAN), as the URI ``rpcnet://cluster/name``. It must have
  exactly one such name.
* ``rpcnet://cluster/prefix*`` covers all names with a prefix, so that replicas can share one certificate. A star that
  belongs to a name is percent-encoded, so the certificate of a single name never has this form.
* The holder of a prefix must say which name it has chosen. It appends a *name claim* to its chain: a certificate that
  only carries that name. For example, a leaf for ``worker-*`` may be followed by a claim of ``worker-7``.
* A leaf must be valid for signatures, and for both servers and clients, because every node is both. It must not be an
  authority.
* Issued certificates contain only what these rules require.
* Peers that reconnect show the same certificates, so the results of recent checks are cached. Only the dates are
  compared every time.
"""

from __future__ import annotations

import datetime as dt
import math
import os
from collections.abc import Sequence
from functools import lru_cache
from urllib.parse import quote, unquote

import attrs
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rpcnet.errors import SecurityError

PrivateKey = ed25519.Ed25519PrivateKey | ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
"""The kinds of keys that can prove a node's identity."""

MAX_NAME = 256
"""The maximum length of a node's name, in characters, percent-encoded."""

MAX_KNOWN = 1024
"""For how many certificates the results of checks are cached."""

_SCHEME = "rpcnet://"
_CLAIM = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "rpcnet name claim")])
"""The subject and issuer of every name claim, by which :func:`split_claim` recognizes a claim."""
_LEAST_RSA_BITS = 2048
_CURVES = (ec.SECP256R1, ec.SECP384R1)
_NAMES = {
    x509.KeyUsage.oid: ", the key usage",
    x509.ExtendedKeyUsage.oid: ", the extended key usage",
    x509.SubjectAlternativeName.oid: ", the subject alternative names",
}
"""The end of the error message for each extension that a leaf may lack."""


parse_certificate = lru_cache(maxsize=MAX_KNOWN)(x509.load_der_x509_certificate)
"""Return a certificate from its DER encoding."""


@attrs.frozen
class Credentials:
    """A node's certificate with its key."""

    certificate: x509.Certificate
    private_key: PrivateKey = attrs.field(repr=False)
    """Its private key, which never leaves this process."""
    renew_after: float
    """Seconds since 1970 after which new connections should use a new certificate."""
    chain: tuple[x509.Certificate, ...] = ()
    """The intermediate authorities, beginning with the leaf's issuer, followed by the name claim if there is one."""
    issued_at: float = -math.inf
    """Seconds since 1970 at which this process made the certificate; minus infinity if it comes from a file."""

    def key_bytes(self) -> bytes:
        """Return the private key as PKCS #8, not encrypted; the same bytes whatever the form of its file."""
        key = self.private_key
        if isinstance(key, ec.EllipticCurvePrivateKey):
            # cryptography 44 would keep a missing or compressed public key, which the native engine cannot read.
            key = ec.derive_private_key(key.private_numbers().private_value, key.curve)
        return key.private_bytes(Encoding.DER, PrivateFormat.PKCS8, NoEncryption())


class NodeIdentity(msgspec.Struct, frozen=True):
    """The identity in the SAN of a certificate."""

    cluster: str
    """The cluster that the node belongs to."""
    name: str
    is_prefix: bool = False
    """Whether it covers all names that begin with ``name``."""

    @property
    def uri(self) -> str:
        """The identity as a URI, in its only valid form."""
        star = "*" if self.is_prefix else ""
        return f"{_SCHEME}{self.cluster}/{quote(self.name, safe='')}{star}"

    def __str__(self) -> str:
        return f"the names that begin with {self.name!r}" if self.is_prefix else f"node {self.name!r}"

    def covers(self, name: str) -> bool:
        """Return whether the holder of this identity may use a name."""
        return name.startswith(self.name) if self.is_prefix else name == self.name


@lru_cache(maxsize=MAX_KNOWN)
def identity_in(certificate: x509.Certificate, what: str) -> NodeIdentity:
    """Return the identity in a leaf certificate.

    Args:
        certificate: the leaf; its issuer and dates are not checked.
        what: its description in errors.

    Raises:
        SecurityError: it does not identify a node; the message says why.
    """
    try:
        extensions = certificate.extensions
        if is_authority(certificate):
            raise SecurityError(f"{what} belongs to an authority")
        usage = extensions.get_extension_for_class(x509.KeyUsage).value
        extended = extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound as error:
        raise SecurityError(f"{what} lacks the extension {error.oid.dotted_string}{_NAMES[error.oid]}") from None
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        raise SecurityError(f"{what} has extensions that cannot be read") from None
    if not usage.digital_signature or usage.key_cert_sign:
        raise SecurityError(f"{what} has the wrong key usage: it must be for digital signatures, and not for issuing")
    if not {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH} <= set(extended):
        raise SecurityError(f"{what} has the wrong extended key usage: it must be for both servers and clients")
    uris = [uri for uri in names.get_values_for_type(x509.UniformResourceIdentifier) if uri.startswith(_SCHEME)]
    if len(uris) != 1:
        raise SecurityError(
            f"{what} has {len(uris)} rpcnet names; it must have exactly one, the URI rpcnet://<cluster>/<node name>"
        )
    return _parse(uris[0], what)


def _parse(uri: str, what: str) -> NodeIdentity:
    cluster, _, quoted = uri.removeprefix(_SCHEME).partition("/")
    identity = NodeIdentity(cluster, unquote(quoted.removesuffix("*")), is_prefix=quoted.endswith("*"))
    # Encoding the identity again must give the same URI, so that each name has only one valid spelling.
    if not identity.name or identity.uri != uri or len(quoted) > MAX_NAME:
        raise SecurityError(f"{what} has a malformed name")
    return identity


def split_claim(chain: Sequence[x509.Certificate]) -> tuple[Sequence[x509.Certificate], x509.Certificate | None]:
    """Split the certificates that follow a leaf into the authorities and the name claim, which may be None.

    A claim takes no part in the verification of the chain, and its own key and signature mean nothing. Nobody else can
    forge it nevertheless: TLS and the handshake with a relay sign the whole chain with the leaf's key, and a TLS
    session ticket stands for the whole chain.
    """
    if chain and chain[-1].subject == _CLAIM:
        return chain[:-1], chain[-1]
    return chain, None


def proved_name(identity: NodeIdentity, claim: x509.Certificate | None) -> str:
    """Return the name of a peer, given the identity in its verified leaf.

    Raises:
        SecurityError: the peer has claimed a name that the leaf does not cover, or has a prefix and claims no name.
    """
    # Without a claim, the peer has the name in its leaf. That fails the check below if the leaf is for a prefix.
    claimed = identity if claim is None else identity_in(claim, "the peer's name claim")
    if claimed.is_prefix or claimed.cluster != identity.cluster or not identity.covers(claimed.name):
        raise SecurityError(f"the peer's certificate belongs to {identity}, and does not prove {claimed.uri}")
    return claimed.name


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate may issue others; without basic constraints, it may not (RFC 5280, 4.2.1.9)."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def check_validity(certificate: x509.Certificate, now: float, what: str) -> None:
    """Check the dates of a certificate.

    Args:
        certificate: a certificate of any kind.
        now: seconds since 1970.
        what: its description in errors.

    Raises:
        SecurityError: it is not valid yet, or has expired.
    """
    begins, expires = validity_of(certificate)
    if int(now) < begins:
        raise SecurityError(f"{what} is not valid yet; compare the clocks of both machines")
    if int(now) > expires:
        raise SecurityError(f"{what} has expired")


@lru_cache(maxsize=MAX_KNOWN)
def validity_of(certificate: x509.Certificate) -> tuple[float, float]:
    """Return the first and the last second in which a certificate is valid, in seconds since 1970."""
    return certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()


def key_flaw(key: object) -> str | None:
    """Return why a public or private key is rejected; None if it is accepted."""
    if isinstance(key, (ed25519.Ed25519PublicKey, ed25519.Ed25519PrivateKey)):
        return None
    if isinstance(key, (ec.EllipticCurvePublicKey, ec.EllipticCurvePrivateKey)):
        return None if isinstance(key.curve, _CURVES) else f"the curve {key.curve.name}; use P-256, P-384 or Ed25519"
    if isinstance(key, (rsa.RSAPublicKey, rsa.RSAPrivateKey)):
        enough = key.key_size >= _LEAST_RSA_BITS
        return None if enough else f"an RSA key of {key.key_size} bits; it must have at least {_LEAST_RSA_BITS}"
    return "a key of an unknown kind; use Ed25519, ECDSA with P-256 or P-384, or RSA"


def key_usage(*, signing_certificates: bool) -> x509.KeyUsage:
    """Return the key usage of an authority, or that of a leaf."""
    return x509.KeyUsage(
        digital_signature=not signing_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signing_certificates,
        crl_sign=False,
        encipher_only=False,
        decipher_only=False,
    )


def utc(moment: float) -> dt.datetime:
    """Return a time in seconds since 1970 as in certificates: in whole seconds, in UTC."""
    return dt.datetime.fromtimestamp(int(moment), tz=dt.UTC)


_SERIAL_BYTES = 16
_BOTH = (ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH)


def issue_authority(
    key: ed25519.Ed25519PrivateKey, name: x509.Name, *, begins: float, expires: float, serial: int | None = None
) -> x509.Certificate:
    """Return the certificate of an authority that issues only leaf certificates.

    Args:
        key: the authority's key.
        name: the authority's name.
        begins: seconds since 1970.
        expires: seconds since 1970.
        serial: the serial number; None for a random one.
    """
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(_serial() if serial is None else serial)
        .not_valid_before(utc(begins))
        .not_valid_after(utc(expires))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(key_usage(signing_certificates=True), critical=True)
        .sign(key, None)
    )


def issue_leaf(
    identity: NodeIdentity,
    key: PrivateKey,
    *,
    authority: x509.Certificate,
    signer: PrivateKey,
    begins: float,
    expires: float,
) -> x509.Certificate:
    """Return a certificate of a node, a server or a client.

    Args:
        identity: the identity that it proves.
        key: the key of its owner.
        authority: the issuer.
        signer: the issuer's key.
        begins: seconds since 1970.
        expires: seconds since 1970.
    """
    # Ed25519 has its hash built in, so `sign` must get None in place of a hash for such a key.
    return (
        _draft_leaf(identity, key, begins, expires)
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "rpcnet node")]))
        .issuer_name(authority.subject)
        .sign(signer, None if isinstance(signer, ed25519.Ed25519PrivateKey) else hashes.SHA256())
    )


def with_claim(credentials: Credentials, identity: NodeIdentity) -> Credentials:
    """Return the credentials for a prefix, with a claim of the name in ``identity`` appended to their chain."""
    # A certificate needs a key and a signature, but those of a claim prove nothing, so a throwaway key will do.
    key = ed25519.Ed25519PrivateKey.generate()
    draft = _draft_leaf(identity, key, *validity_of(credentials.certificate))
    claim = draft.subject_name(_CLAIM).issuer_name(_CLAIM).sign(key, None)
    return attrs.evolve(credentials, chain=(*credentials.chain, claim))


def _draft_leaf(identity: NodeIdentity, key: PrivateKey, begins: float, expires: float) -> x509.CertificateBuilder:
    """Return a builder with everything that a leaf and a name claim share; subject and issuer are still missing."""
    names = [x509.UniformResourceIdentifier(identity.uri)]
    return (
        x509.CertificateBuilder()
        .public_key(key.public_key())
        .serial_number(_serial())
        .not_valid_before(utc(begins))
        .not_valid_after(utc(expires))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(key_usage(signing_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(_BOTH), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
    )


def _serial() -> int:
    """Return a random positive number of constant size, so that all certificates have the same size."""
    first, *rest = os.urandom(_SERIAL_BYTES)
    # The two highest bits are 01, so the encoding neither needs a sign byte nor drops a leading zero.
    return int.from_bytes(bytes([first & 0x3F | 0x40, *rest]), "big")
