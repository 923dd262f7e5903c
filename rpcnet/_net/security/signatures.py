"""The signatures with which the two sides of a handshake prove that they hold their keys (RFC 8446, 4.4.3).

The native QUIC engine (rpcnet's QUIC in Rust) makes and checks most of these signatures itself. It calls the functions
here for keys and certificates that its libraries do not support. A relay, which forwards the datagrams of clients that
cannot use UDP, always uses them in its handshake (``relay/handshake.py``).
"""

from __future__ import annotations

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from .certificates import PrivateKey, key_flaw, parse_certificate

# The schemes of TLS 1.3, by their numbers (RFC 8446, 4.2.3).
_ED25519 = 0x0807
_ECDSA = {0x0403: ("secp256r1", hashes.SHA256()), 0x0503: ("secp384r1", hashes.SHA384())}
_RSA_PSS = {0x0804: hashes.SHA256(), 0x0805: hashes.SHA384(), 0x0806: hashes.SHA512()}


def sign(key: PrivateKey, message: bytes) -> tuple[int, bytes]:
    """Return the number of the usual scheme for a key, and the signature of a message."""
    if isinstance(key, ed25519.Ed25519PrivateKey):
        return _ED25519, key.sign(message)
    if isinstance(key, rsa.RSAPrivateKey):
        scheme, digest = next(iter(_RSA_PSS.items()))  # with SHA-256
        return scheme, key.sign(message, _padding(digest), digest)
    scheme = next(scheme for scheme, (curve, _) in _ECDSA.items() if key.curve.name == curve)
    return scheme, key.sign(message, ec.ECDSA(_ECDSA[scheme][1]))


def is_signed(certificate: bytes, scheme: int, message: bytes, signature: bytes) -> bool:
    """Return whether a message was signed with the key of a certificate, which is given as DER.

    The result is also False if the key is of a kind that is not accepted, or does not match the scheme.
    """
    try:
        key = parse_certificate(certificate).public_key()
        if key_flaw(key) is not None:
            return False
        if isinstance(key, ed25519.Ed25519PublicKey) and scheme == _ED25519:
            key.verify(signature, message)
        elif isinstance(key, rsa.RSAPublicKey) and scheme in _RSA_PSS:
            key.verify(signature, message, _padding(_RSA_PSS[scheme]), _RSA_PSS[scheme])
        elif isinstance(key, ec.EllipticCurvePublicKey) and scheme in _ECDSA:
            curve, digest = _ECDSA[scheme]
            if key.curve.name != curve:
                return False
            key.verify(signature, message, ec.ECDSA(digest))
        else:
            return False
    except InvalidSignature, UnsupportedAlgorithm, ValueError:
        return False
    return True


def can_sign(key: PrivateKey, certificate: x509.Certificate) -> bool:
    """Return whether peers will accept what a key signs for a certificate, by trying it."""
    try:
        scheme, signature = sign(key, b"trial")
    except ValueError:
        return False
    return is_signed(certificate.public_bytes(Encoding.DER), scheme, b"trial", signature)


def _padding(digest: hashes.HashAlgorithm) -> padding.PSS:
    return padding.PSS(padding.MGF1(digest), digest.digest_size)
