"""A fast path for ``rpcnet ping``, with one datagram each way, for container probes that run it every few seconds.

Importing click, Trio and QUIC takes most of a second of CPU time, so this file uses none of them. It sends a health
question over a plain UDP socket, protected by the *gossip key*, with which the cluster encrypts its membership
datagrams. The answer is a set of flags, such as live and ready.

This file only knows the options that probes use. In all other cases, and if no answer arrives, the full command in
``ping.py`` takes over. That command asks over a QUIC connection, and can explain what is wrong.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import socket
import sys
import time
from base64 import b64decode
from pathlib import Path
from typing import NoReturn

from rpcnet._core.addresses import parse_address
from rpcnet._net.security.health_datagrams import HealthFlags, HealthQuestion
from rpcnet._net.security.secrets_file import (
    check_strength,
    derive_key,
    read_key_lines,
    read_or_create_secret,
    refuse_key_as_path,
)
from rpcnet._net.variables import cluster_from_environment, ignored_variables, read_variable, secret_from_environment
from rpcnet.errors import ConfigError, RpcNetError, Unavailable

from ._outcomes import BROKEN_PIPE_CODE, NO_NODE_HINT, report_error, to_line

LOCAL = "127.0.0.1:7946"
"""The address of the node to ask if no option or variable names a node."""
_CERTIFICATES = ("RPCNET_CA", "RPCNET_CERT", "RPCNET_KEY")
_RESEND_AFTER = (0.2, 0.4, 0.6, 0.8)
"""The question is sent once for each of these numbers, which is the seconds to wait for an answer afterwards."""
_MAX_DATAGRAM_BYTES = 1200


class _NotForUs(Exception):
    """The arguments need the full command."""


class _Parser(argparse.ArgumentParser):
    """A parser that raises an exception for arguments that it does not know, instead of ending the process."""

    def error(self, message: str) -> NoReturn:
        raise _NotForUs(message)


def _parser() -> _Parser:
    parser = _Parser(add_help=False, allow_abbrev=False)
    parser.add_argument("place", nargs="?")  # The node as a positional argument, instead of `--node`.
    parser.add_argument("--node")
    parser.add_argument("--timeout", type=float, default=float("inf"))
    parser.add_argument("--service", default="")
    parser.add_argument("--ready", action="store_true")
    parser.add_argument("--json", action="store_true")
    return parser


def quick_ping(words: list[str]) -> int | list[str]:
    """Check the health of a node.

    Args:
        words: the arguments after ``rpcnet ping``.

    Returns:
        The exit code, if the check is done. Otherwise the arguments with which the full command must check: because
        the options or the security settings need a connection, or because the node has not answered. The timeout among
        these arguments is then the time that remains.
    """
    begun = time.monotonic()
    try:
        options = _parser().parse_args(words)
    except _NotForUs:
        return words
    # With seeds but without a node, `node` stays None. Without either, the default is the node on this machine.
    node = options.place or options.node or read_variable("RPCNET_NODE")
    if node is None and not (read_variable("RPCNET_SEEDS") or read_variable("RPCNET_SEED")):
        node = LOCAL
    # The full command looks up nodes through seeds, and reports invalid options.
    if node is None or not options.timeout > 0 or (options.place and options.node):
        return words
    for problem in ignored_variables():
        print(f"rpcnet: {problem}", file=sys.stderr)
    try:
        answer = _ask(node, options.service, options.timeout / 2)  # The other half is for the full command.
        if answer is None or HealthFlags.UNKNOWN_SERVICE in answer[0]:
            # Hand over to the full command, which can say what is wrong.
            seconds_left = max(0.001, options.timeout - (time.monotonic() - begun))
            # Of two `--timeout` options, the last one counts.
            return words if math.isinf(seconds_left) else [*words, "--timeout", f"{seconds_left:.3f}"]
        flags, round_trip = answer
        print(health_line(flags, round_trip, as_json=options.json), flush=True)
        check_flags(flags, ready=options.ready)  # An unhealthy node raises an error, which is reported below.
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)  # Otherwise Python's own flush would fail again at exit.
        return BROKEN_PIPE_CODE
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    except RpcNetError as error:
        return report_error(error, as_json=options.json)
    return 0


def health_line(flags: HealthFlags, seconds: float, *, as_json: bool) -> str:
    """Return the output line of ``rpcnet ping``."""
    if not as_json:
        return f"{_word(flags)}, {seconds * 1000:.1f} ms"
    state = {name: HealthFlags[name.upper()] in flags for name in ("live", "ready", "draining")}
    return to_line({**state, "seconds": seconds})


def check_flags(flags: HealthFlags, *, ready: bool) -> None:
    """Raise an error unless a node's answer means success.

    Raises:
        RpcNetError: the node is not live, or ``ready`` is true and the node is not ready.
    """
    if (HealthFlags.READY if ready else HealthFlags.LIVE) not in flags:
        raise RpcNetError(f"the node is {_word(flags)}")


def _word(flags: HealthFlags) -> str:
    """Return the state of a node in words."""
    if HealthFlags.LIVE not in flags:
        return "not live"
    if HealthFlags.READY in flags:
        return "ready"
    return "draining" if HealthFlags.DRAINING in flags else "not ready"


def _ask(address: str, service: str, timeout: float) -> tuple[HealthFlags, float] | None:
    """Return the node's answer and the round-trip time; None if the question cannot be sent, or gets no answer.

    Raises:
        Unavailable: no process listens at the address.
        SecurityError: the secret is too weak, or others may read its file.
    """
    try:
        candidates = socket.getaddrinfo(*parse_address(address), type=socket.SOCK_DGRAM)
    except OSError, ConfigError:
        return None
    secret = _gossip_secret()
    if secret is None:
        return None
    question = HealthQuestion(secret, service)
    deadline = time.monotonic() + timeout
    # A host name may have several addresses, such as IPv6 and IPv4. The next one is only tried if a port is closed.
    for family, kind, protocol, _, socket_address in candidates:
        try:
            with socket.socket(family, kind, protocol) as port:
                port.connect(socket_address)
                return _wait_for_answer(port, question, deadline)
        except ConnectionRefusedError, ConnectionResetError:  # Windows reports a closed port as a reset.
            continue
        except OSError:
            return None
    error = Unavailable(f"no process listens at {address}")
    error.add_note(NO_NODE_HINT)
    raise error


def _gossip_secret() -> bytes | None:
    """Return the gossip key of the cluster; None if it is unknown, as for a client that only has certificates."""
    if path := read_variable("RPCNET_GOSSIP_KEYS"):  # Use the first key in that file.
        refuse_key_as_path(Path(path), "RPCNET_GOSSIP_KEYS")
        _, key = next(read_key_lines(Path(path)), ("", ""))
        try:
            return b64decode(key) or None
        except ValueError:
            return None
    if any(map(read_variable, _CERTIFICATES)):
        return None
    # Without certificates, the key is derived from the cluster's secret, as a node derives it.
    secret = secret_from_environment()
    material = check_strength(secret, "RPCNET_SECRET") if secret else read_or_create_secret()
    return derive_key(material, cluster_from_environment(), "gossip key", 32)


def _wait_for_answer(
    port: socket.socket, question: HealthQuestion, deadline: float
) -> tuple[HealthFlags, float] | None:
    """Send the question a few times, because a datagram may be lost. Return the first valid answer and its time."""
    for resend_after in _RESEND_AFTER:
        begun = time.monotonic()
        port.send(question.datagram)
        wait_until = min(begun + resend_after, deadline)
        while (seconds_left := wait_until - time.monotonic()) > 0:
            port.settimeout(seconds_left)
            try:
                flags = question.read(port.recv(_MAX_DATAGRAM_BYTES))
            except TimeoutError:
                break
            if flags is not None:  # None means that the datagram is not a valid answer to this question.
                return flags, time.monotonic() - begun
    return None
