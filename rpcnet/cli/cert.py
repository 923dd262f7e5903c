"""``rpcnet cert``: a small public key infrastructure, for users who have none.

``init`` creates a certificate authority (CA), ``issue`` signs certificates for nodes with it, and ``show`` prints
certificates. The CA is a directory with three files:

* ``ca.pem``, the certificate of the CA, which every node needs;
* ``ca.key``, its private key, which stays in the directory;
* ``gossip.keys``, the key that encrypts gossip, which every node needs and which must stay private.

The rules of this file:

* The name of each CA contains a random serial number. While a cluster trusts both an old and a new CA, the issuer of a
  certificate is looked up by its name, so the two names must differ.
* Existing files are never overwritten: they cause an error.
"""

from __future__ import annotations

import base64
import os
import secrets
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import quote

import click
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from rpcnet import ConfigError, Security, SecurityError
from rpcnet._net.security.certificate_files import read_certificates, read_key
from rpcnet._net.security.certificates import NodeIdentity, identity_in, is_authority, issue_authority, issue_leaf

from ._lines import printable, to_line
from ._parameters import CommandGroup, WholeNumber, argument, option, path_type, subcommand

__all__ = ["cert"]

cert: CommandGroup = CommandGroup(
    "cert", no_args_is_help=True, help="Create a certificate authority and mTLS certificates."
)

_DAY = 86400.0
_SKEW = 3600.0
"""A certificate is valid from this many seconds before its creation, because the clocks of machines differ."""

DirectoryOption = Annotated[
    Path,
    option("--dir", metavar="DIR", help="The directory of the CA.", type=path_type(file_okay=False)),
]
JsonOption = Annotated[bool, option("--json", help="Print JSON.", is_flag=True)]


@subcommand(cert, "init")
def init(
    *,
    cluster: Annotated[str, option("--cluster", envvar="RPCNET_CLUSTER", help="The name of the cluster.")] = "rpcnet",
    directory: DirectoryOption = Path("pki"),
    days: Annotated[int, option("--days", help="How long it is valid.", type=WholeNumber(min=1, max=36500))] = 3650,
    as_json: JsonOption = False,
) -> None:
    """Create a certificate authority (CA) for a cluster, and its first gossip key.

    Keep DIR/ca.key private: its owner can impersonate any node. Nodes need DIR/ca.pem and DIR/gossip.keys.
    """
    Security.shared_secret(secrets.token_bytes(32), cluster=cluster)  # This only checks the name of the cluster.
    key = Ed25519PrivateKey.generate()
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster),
            x509.NameAttribute(NameOID.COMMON_NAME, f"rpcnet {cluster}"[:64]),  # X.509 allows 64 characters.
            x509.NameAttribute(NameOID.SERIAL_NUMBER, secrets.token_hex(8)),
        ]
    )
    now = time.time()
    certificate = issue_authority(key, name, begins=now - _SKEW, expires=now + days * _DAY)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    files = {
        directory / "ca.key": _key_text(key),
        directory / "ca.pem": certificate.public_bytes(Encoding.PEM),
        directory / "gossip.keys": base64.b64encode(secrets.token_bytes(32)) + b"\n",
    }
    _write(files, as_json=as_json)


@subcommand(cert, "issue")
def issue(
    names: Annotated[list[str], argument(metavar="NAME...", help="Names of nodes, servers or operators.", nargs=-1)],
    *,
    prefix: Annotated[
        bool,
        option("--prefix", help="Cover all names that begin with NAME, so that replicas can share it.", is_flag=True),
    ] = False,
    directory: DirectoryOption = Path("pki"),
    days: Annotated[int, option("--days", help="How long they are valid.", type=WholeNumber(min=1, max=36500))] = 365,
    as_json: JsonOption = False,
) -> None:
    """Issue certificates: DIR/NAME.pem and DIR/NAME.key for each name.

    To run a node with them: rpcnet agent --ca ca.pem --cert NAME.pem --key NAME.key --gossip-keys gossip.keys
    """
    [authority, *_] = read_certificates(directory / "ca.pem", "authority")
    signer = read_key(directory / "ca.key")
    # `init` has stored the name of the cluster as the organisation of the authority.
    organisations = authority.subject.get_attributes_for_oid(NameOID.ORGANIZATION_NAME)
    if not organisations:
        raise SecurityError(f"{directory / 'ca.pem'}: names no cluster; create an authority with 'rpcnet cert init'")
    now = time.time()
    # A certificate must not outlive its authority. Warn if that costs more than a day.
    expires = min(now + days * _DAY, authority.not_valid_after_utc.timestamp())
    if expires < now + (days - 1) * _DAY:
        until = f"{authority.not_valid_after_utc:%Y-%m-%d}"
        click.echo(f"rpcnet: --days {days}: the certificates expire earlier, with their authority on {until}", err=True)
    files: dict[Path, bytes] = {}
    for name in names:
        key = Ed25519PrivateKey.generate()
        identity = NodeIdentity(str(organisations[0].value), name, is_prefix=prefix)
        if name.endswith("*"):
            click.echo(
                f"rpcnet: the * in {name!r} is part of the name; for a prefix, use --prefix without it", err=True
            )
        leaf = issue_leaf(identity, key, authority=authority, signer=signer, begins=now - _SKEW, expires=expires)
        identity_in(leaf, f"the certificate of {name!r}")  # This rejects an invalid name of a node.
        stem = quote(name, safe="")  # A name may contain characters, such as "/", that a file name cannot.
        files[directory / f"{stem}.key"] = _key_text(key)
        files[directory / f"{stem}.pem"] = leaf.public_bytes(Encoding.PEM)
    _write(files, as_json=as_json)


@subcommand(cert, "show")
def show(
    files: Annotated[list[Path], argument(metavar="FILE...", help="PEM files.", nargs=-1, type=path_type())],
    *,
    as_json: JsonOption = False,
) -> None:
    """Show the subject, issuer and validity of certificates.

    The exit code is 1 if one of them is not valid now.
    """
    reports = [_about(certificate, path) for path in files for certificate in read_certificates(path, "file")]
    for report in reports:
        if as_json:
            click.echo(to_line(report))
        else:
            about = f"{report['kind']} {report['name']} of cluster {report['cluster']}"
            dates = f"{report['state']}, from {report['from'][:10]} to {report['until'][:10]}"
            click.echo(printable(f"{report['file']}: {about}; {dates}; issued by {report['issuer']}"))
    raise click.exceptions.Exit(0 if all(report["state"] == "valid" for report in reports) else 1)


def _about(certificate: x509.Certificate, path: Path) -> dict[str, Any]:
    """Return what ``rpcnet cert show`` prints about a certificate, as JSON data."""
    now = time.time()
    begins = certificate.not_valid_before_utc
    ends = certificate.not_valid_after_utc
    if now < begins.timestamp():
        state = "not valid yet"
    elif now > ends.timestamp():
        state = "expired"
    else:
        state = "valid"
    if is_authority(certificate):
        kind = "authority"
        name = _first(certificate.subject, NameOID.COMMON_NAME)
        cluster = _first(certificate.subject, NameOID.ORGANIZATION_NAME)
    else:
        identity = identity_in(certificate, str(path))
        kind = "prefix" if identity.is_prefix else "node"
        name = identity.name
        cluster = identity.cluster
    return {
        "file": str(path),
        "kind": kind,
        "name": name,
        "cluster": cluster,
        "state": state,
        "from": begins.isoformat(),
        "until": ends.isoformat(),
        "issuer": _first(certificate.issuer, NameOID.COMMON_NAME),
        "fingerprint": certificate.fingerprint(SHA256()).hex(),
    }


def _first(name: x509.Name, oid: x509.ObjectIdentifier) -> str:
    """Return the first attribute of this type in a name; an empty string if there is none."""
    return next((str(attribute.value) for attribute in name.get_attributes_for_oid(oid)), "")


def _key_text(key: Ed25519PrivateKey) -> bytes:
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _write(files: Mapping[Path, bytes], *, as_json: bool) -> None:
    """Write new files, and print their paths. Only this user can read the files that are not certificates.

    Raises:
        ConfigError: a file exists already, in which case nothing was written; or a file cannot be written.
    """
    existing = [path for path in files if path.exists()]
    if existing:
        raise ConfigError(f"{existing[0]}: already exists, and is not overwritten")
    for path, content in files.items():
        mode = 0o644 if path.suffix == ".pem" else 0o600
        try:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:  # noqa: PTH123 - for O_EXCL
                file.write(content)
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror}") from None
        click.echo(to_line({"file": str(path)}) if as_json else str(path))
