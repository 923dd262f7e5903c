"""Verifies the chain of a certificate against the authorities that a node trusts.

Only ``Security.files`` needs this. A *leaf* is a peer's own certificate, and its *chain* leads from there to one of the
trusted authorities. ``certificates.py`` checks the name in the leaf.

The rules of this file:

* OpenSSL verifies chains (RFC 5280, section 6): signatures, validity, authorities, path lengths, name constraints and
  critical extensions. OpenSSL tolerates weak keys and broken hashes, so these are rejected here.
* Peers that reconnect show the same chains, so recent successes are cached. Only the dates are compared every time.
* This file is imported when a file of authorities is first read. A cluster with a shared secret never loads pyOpenSSL.
"""

from __future__ import annotations

import datetime as dt
from collections import OrderedDict
from collections.abc import Sequence

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from OpenSSL import crypto

from rpcnet.errors import SecurityError

from .certificates import MAX_KNOWN, check_validity, key_flaw, utc

_NO_TIME = (dt.datetime.max.replace(tzinfo=dt.UTC), dt.datetime.min.replace(tzinfo=dt.UTC))
"""A period of validity that contains no moment, for a chain that is not in the cache."""
_BROKEN_HASHES = ("md5", "sha1")


class TrustedAuthorities:
    """The authorities that a node trusts.

    Args:
        certificates: the authorities' certificates; a chain may end at any of them, even if that is not a root.
    """

    def __init__(self, certificates: Sequence[x509.Certificate]) -> None:
        self._certificates = [_for_openssl(certificate) for certificate in certificates]
        self._by_subject = _by_subject(certificates)
        self._known: OrderedDict[tuple[x509.Certificate, ...], tuple[dt.datetime, dt.datetime]] = OrderedDict()
        """The chains that were verified, oldest first, with the period in which all their certificates are valid."""

    def verify(self, certificate: x509.Certificate, chain: Sequence[x509.Certificate], now: float, what: str) -> None:
        """Check that a leaf was issued by one of the authorities, directly or not.

        Args:
            certificate: the leaf; the identity in it is not checked.
            chain: intermediate certificates that may lie between the leaf and an authority.
            now: seconds since 1970.
            what: the leaf's description in errors.

        Raises:
            SecurityError: there is no such chain, or it is invalid; the message says why.
        """
        check_validity(certificate, now, what)
        shown = (certificate, *chain)
        begins, expires = self._known.get(shown, _NO_TIME)
        if begins <= utc(now) <= expires:
            return
        leaf = _for_openssl(certificate)
        between = [_for_openssl(intermediate) for intermediate in chain]
        try:
            verified = crypto.X509StoreContext(self._store_at(now), leaf, between).get_verified_chain()
        except crypto.X509StoreContextError as error:
            raise SecurityError(f"{what} was not issued by an authority that is trusted here: {error}") from None
        links = [link.to_cryptography() for link in verified]
        for link in links[:-1]:  # The last link is the trusted authority itself.
            _check_strength(link, what)
        self._known[shown] = (
            max(link.not_valid_before_utc for link in links),
            min(link.not_valid_after_utc for link in links),
        )
        if len(self._known) > MAX_KNOWN:
            self._known.popitem(last=False)

    def first_to_expire(self, certificate: x509.Certificate, chain: Sequence[x509.Certificate]) -> x509.Certificate:
        """Return the certificate that expires first, among a leaf and its issuers. This verifies nothing."""
        # Follow the issuers by name through the chain, until one is trusted or missing.
        path = [certificate]
        between = _by_subject(chain)
        issuer = certificate.issuer
        while issuer in between and issuer not in self._by_subject:
            path.append(between.pop(issuer))
            issuer = path[-1].issuer
        if issuer in self._by_subject:
            path.append(self._by_subject[issuer])
        return min(path, key=lambda link: link.not_valid_after_utc)

    def _store_at(self, now: float) -> crypto.X509Store:
        """Return a new store for each moment, because OpenSSL keeps the first time that is set on a store."""
        store = crypto.X509Store()
        store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
        store.set_time(utc(now))
        for certificate in self._certificates:
            store.add_cert(certificate)
        return store


def _by_subject(certificates: Sequence[x509.Certificate]) -> dict[x509.Name, x509.Certificate]:
    """Return certificates by their subject. Of several with the same subject, the one that expires last is used."""
    by_expiry = sorted(certificates, key=lambda certificate: certificate.not_valid_after_utc)
    return {certificate.subject: certificate for certificate in by_expiry}


def _for_openssl(certificate: x509.Certificate) -> crypto.X509:
    return crypto.X509.from_cryptography(certificate)


def _check_strength(certificate: x509.Certificate, what: str) -> None:
    """Raise SecurityError if a certificate has a weak or unknown key, or is signed with a broken hash."""
    try:
        flaw = key_flaw(certificate.public_key())
        hashed = certificate.signature_hash_algorithm
    except ValueError, UnsupportedAlgorithm:
        flaw = key_flaw(None)
        hashed = None
    if flaw is not None:
        raise SecurityError(f"the chain of {what} has {flaw}")
    if hashed is not None and hashed.name in _BROKEN_HASHES:
        raise SecurityError(f"the chain of {what} has a signature with {hashed.name}; use SHA-256 or better")
