"""Health checks in one datagram each way, for probes that run every few seconds.

A connection costs a newly started process most of a second of CPU time, nearly all of it for importing QUIC, TLS and
Trio. A health check needs none of them.

The rules of this file:

* The question is a type (1 byte), a random salt (16) and the sealed name of a service; an empty name asks about the
  whole node. The answer is a type (1), a nonce (12) and a sealed byte of :class:`HealthFlags`. *Sealed* means encrypted
  and authenticated with AES-256-GCM.
* The key is HKDF-SHA256(key of the cluster, salt), so only nodes and clients of the cluster can ask and answer, and an
  answer matches only one question.
* The cluster's key is a *gossip key*, one of the keys that encrypt membership datagrams. It comes from the process's
  secret or key file, and not from the keys that a running node currently uses. So rotating the keys of a running
  cluster does not affect health checks.
* An answer is shorter than any question, so it is useless for amplification attacks. Invalid questions get no answer.
* This file imports nothing heavy, because imports are most of the cost of a health check.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Callable, Iterable

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

QUESTION_TYPE = 0x1C
"""The first byte of a question."""
_ANSWER_TYPE = 0x1D
_QUESTION = bytes([QUESTION_TYPE])
_ANSWER = bytes([_ANSWER_TYPE])
_SALT_BYTES = 16
_NONCE_BYTES = 12
_TAG_BYTES = 16
_NO_NONCE = bytes(_NONCE_BYTES)
"""The nonce of every question. That is safe, because the salt gives each question its own key.

Answers use the same key, and a repeated question may get different answers. So each answer has a random nonce.
"""


class HealthFlags(enum.IntFlag):
    """The content of an answer."""

    LIVE = 1
    READY = 2
    DRAINING = 4
    UNKNOWN_SERVICE = 8

    @classmethod
    def of(cls, *, live: bool, ready: bool, draining: bool) -> HealthFlags:
        """Return the flags that are true."""
        flags = cls(0)
        if live:
            flags |= cls.LIVE
        if ready:
            flags |= cls.READY
        if draining:
            flags |= cls.DRAINING
        return flags


class HealthQuestion:
    """A question to one node.

    Args:
        secret: the cluster's key, from :attr:`Security.gossip_keys`.
        service: the service to check; empty for the whole node.
    """

    def __init__(self, secret: bytes, service: str = "") -> None:
        salt = os.urandom(_SALT_BYTES)
        self._cipher = _cipher(secret, salt)
        self.datagram: bytes = _QUESTION + salt + self._cipher.encrypt(_NO_NONCE, service.encode(), _QUESTION)
        """The datagram to send, possibly several times."""

    def read(self, datagram: bytes) -> HealthFlags | None:
        """Return the flags in a datagram; None if it does not answer this question."""
        nonce = datagram[1 : 1 + _NONCE_BYTES]
        sealed = datagram[1 + _NONCE_BYTES :]
        if datagram[:1] != _ANSWER or len(sealed) != 1 + _TAG_BYTES:
            return None
        try:
            return HealthFlags(self._cipher.decrypt(nonce, sealed, _ANSWER)[0])
        except InvalidTag:
            return None


def answer_health(datagram: bytes, secrets: Iterable[bytes], flags_of: Callable[[str], HealthFlags]) -> bytes | None:
    """Return the answer to a question; None if it was not sealed with a key of this cluster.

    Args:
        datagram: the question.
        secrets: the cluster's keys.
        flags_of: returns the health of a service.
    """
    salt = datagram[1 : 1 + _SALT_BYTES]
    sealed = datagram[1 + _SALT_BYTES :]
    if len(sealed) < _TAG_BYTES:
        return None
    for secret in secrets:
        cipher = _cipher(secret, salt)
        try:
            service = cipher.decrypt(_NO_NONCE, sealed, _QUESTION).decode()
        except InvalidTag, UnicodeDecodeError:
            continue
        nonce = os.urandom(_NONCE_BYTES)
        return _ANSWER + nonce + cipher.encrypt(nonce, bytes([flags_of(service)]), _ANSWER)
    return None


def _cipher(secret: bytes, salt: bytes) -> AESGCM:
    return AESGCM(HKDF(algorithm=hashes.SHA256(), length=32, salt=salt, info=b"rpcnet health v1").derive(secret))
