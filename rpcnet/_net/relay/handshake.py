"""The handshake of a tunnel, in which a client and a relay prove their credentials and agree on keys.

A client that cannot use UDP sends its datagrams through a *tunnel*, a WebSocket to a relay. The WebSocket's own TLS
cannot authenticate the client, because an ingress may terminate it. So the tunnel has its own handshake, SIGMA-R
(Krawczyk, 2003), with the certificates of the cluster::

    relay  -> client    the relay's challenge
    client -> relay     the client's challenge, and the client's authenticator
    relay  -> client    the relay's authenticator

The rules of this file:

* Each side makes a new X25519 key for each tunnel. The public half of that key is its *challenge*.
* An *authenticator* is a side's certificates, and a signature of its role, both challenges and these certificates. So
  an authenticator is valid for one tunnel in one direction. The signed text starts with a label with which no
  certificate and no text of TLS starts, so the signature is useless elsewhere.
* The authenticators and all later messages are numbered, and encrypted with keys that are derived from both challenges.
  So an attacker who passes an authenticator on between a client and a relay cannot add, change, repeat or read a
  message.
* The client proves first: a relay signs nothing for a stranger, and shows it no certificate.
"""

from __future__ import annotations

import itertools
import time

import trio
from cryptography import x509
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding

from rpcnet._net.security.identity import Security
from rpcnet._net.security.signatures import is_signed, sign
from rpcnet.errors import SecurityError

from .frames import CLOSE_UNAUTHENTICATED, TunnelError, decode_frames, encode_frame

CHALLENGE_BYTES = 32
_CLIENT = b"rpcnet relay v1 client\0"
_RELAY = b"rpcnet relay v1 relay\0"
# The kinds of the frames in an authenticator.
_CERTIFICATE = 16
_SIGNATURE = 17
_MAX_CERTIFICATES = 8


def challenge_of(key: X25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()


class TunnelKeys:
    """Encrypts the messages of one tunnel, and makes and checks its authenticators.

    Args:
        key: this side's new key.
        challenge: the other side's challenge.
        is_client: whether this side is the client.

    Raises:
        TunnelError: the challenge is not a usable key.
    """

    def __init__(self, key: X25519PrivateKey, challenge: bytes, *, is_client: bool) -> None:
        try:
            secret = key.exchange(X25519PublicKey.from_public_bytes(challenge))
        except ValueError:
            raise TunnelError("it has sent an invalid challenge") from None
        # Both sides must join the challenges in the same order: the relay's challenge comes first.
        if is_client:
            self._challenges = challenge + challenge_of(key)
            self._own_role = _CLIENT
            self._other_role = _RELAY
        else:
            self._challenges = challenge_of(key) + challenge
            self._own_role = _RELAY
            self._other_role = _CLIENT
        # Each direction has its own key, and counts its messages. The count is the nonce.
        self._sealing, self._opening = (
            AESGCM(HKDF(hashes.SHA256(), 32, salt=self._challenges, info=role).derive(secret))
            for role in (self._own_role, self._other_role)
        )
        self._sealed = itertools.count()
        self._opened = itertools.count()

    def seal(self, message: bytes) -> bytes:
        """Encrypt the next message. It must then be sent, because the other side counts the messages too."""
        return self._sealing.encrypt(next(self._sealed).to_bytes(12), message, None)

    def open(self, sealed: bytes) -> bytes:
        """Decrypt the next message.

        Raises:
            TunnelError: the other side has not sent this message, or not as its next message.
        """
        try:
            return self._opening.decrypt(next(self._opened).to_bytes(12), sealed, None)
        except InvalidTag:
            raise TunnelError("a message was forged, changed or repeated on its way") from None

    def prove(self, security: Security, name: str) -> bytes:
        """Return this side's authenticator, encrypted."""
        security.refresh(trio.current_time(), time.time())
        credentials = security.issue(name)
        certificates = (credentials.certificate, *credentials.chain)
        chain = _encode_chain([certificate.public_bytes(Encoding.DER) for certificate in certificates])
        scheme, signature = sign(credentials.private_key, self._own_role + self._challenges + chain)
        return self.seal(chain + encode_frame(_SIGNATURE, data=scheme.to_bytes(2) + signature))

    def check(self, security: Security, sealed: bytes) -> list[bytes]:
        """Check the other side's authenticator, and return its certificates.

        Raises:
            TunnelError: it does not prove credentials of the cluster.
        """
        frames = decode_frames(self.open(sealed))
        chain = [data for kind, _, data in frames if kind == _CERTIFICATE]
        signatures = [data for kind, _, data in frames if kind == _SIGNATURE]
        if len(signatures) != 1 or not 1 <= len(chain) <= _MAX_CERTIFICATES:
            raise TunnelError("it has sent an invalid proof")
        name_in(security, chain)  # This raises unless the certificates are valid in the cluster.
        signed = self._other_role + self._challenges + _encode_chain(chain)
        scheme = int.from_bytes(signatures[0][:2])
        signature = signatures[0][2:]
        if not is_signed(chain[0], scheme, signed, signature):
            raise TunnelError("it has not signed this challenge with the key of its certificate", CLOSE_UNAUTHENTICATED)
        return chain


def name_in(security: Security, chain: list[bytes]) -> str:
    """Verify a chain of certificates, with the current authorities and time, and return the name that it proves.

    Raises:
        TunnelError: the certificate is not valid in the cluster.
    """
    security.refresh(trio.current_time(), time.time())
    try:
        certificate, *between = map(x509.load_der_x509_certificate, chain)
        return security.verify(certificate, between)
    except SecurityError as error:
        raise TunnelError(str(error), CLOSE_UNAUTHENTICATED) from None
    except Exception:  # noqa: BLE001 - the libraries have many errors for the certificates of strangers
        raise TunnelError("it has sent a certificate that cannot be read", CLOSE_UNAUTHENTICATED) from None


def _encode_chain(chain: list[bytes]) -> bytes:
    return b"".join(encode_frame(_CERTIFICATE, data=certificate) for certificate in chain)
