"""Chooses between the two QUIC engines, and creates endpoints on the chosen engine.

An *engine* is an implementation of QUIC. The native engine, in Rust, is fast but needs to be compiled. aioquic, in
Python, is always there. Both speak the same protocol, so one cluster may mix them.

The rules of this file:

* The native engine, the module ``_native`` that ``hatch_build.py`` builds, is used if it exists, and aioquic otherwise.
  ``RPCNET_ENGINE`` overrides this: ``aioquic`` or ``native``.
* Simulations use aioquic unless ``RPCNET_ENGINE`` is set. The same seed gives a different run with the other engine, so
  a simulation must not depend on what is installed.
* If the native engine is installed but does not load, or has the wrong version, that is logged once, and aioquic is
  used.
* If the native engine is not installed, that is logged once, when a port has moved so much data that it matters.
* The native module also contains a fast codec for the values of calls. If aioquic is selected or the module is missing,
  the Python codec is used. The choice of aioquic by a simulation does not affect the codec.
* aioquic is slow to import, so it is imported only if it is used.

Both engines pass the same tests. The native engine differs from aioquic in these points:

* A peer may open 80 bidirectional and 16 unidirectional streams at first, and more as it uses them. The final limit is
  the same as with aioquic, but at least 147.
* It waits longer for late packets on paths that reorder them, and can use BBR; aioquic always uses its own loss-based
  congestion control.
* Early data is limited to six datagrams; the rest follows with the end of the handshake.
* A first packet that breaks the rules of QUIC is dropped without creating a connection.
* It sends about twice as many first packets to an address that does not answer.
* Data on a new stream may be delivered before older data on other streams, even without packet loss.
* The engine logs nothing; aioquic logs connections under the name ``quic``.
"""

from __future__ import annotations

import functools
import importlib
import importlib.util
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import cast

import trio

from rpcnet._core.calls.framing import Splitter, split_frames
from rpcnet._core.codec.native import Engine
from rpcnet._net.ports import DatagramPort
from rpcnet._net.security.identity import Security
from rpcnet._net.variables import read_variable
from rpcnet.config import RpcConfig
from rpcnet.errors import ConfigError

from .endpoint import QuicEndpoint
from .link import EarlyLinkHandler, EndpointIdentity, LinkHandler, QuicLink

_VARIABLE = "RPCNET_ENGINE"
_MODULE = "rpcnet._net.quic._native"
_VERSION = "0.6.0"
"""The version of the native engine that rpcnet needs. Its last number counts additions, and may also be higher."""
_NOT_BUILT = "was not built"
_REASON = Path(__file__).with_name("_native_missing.txt")
"""Where the build records why it made no engine."""
_MUCH_BYTES = 50_000_000
"""aioquic takes a second or two of CPU time for so much data."""
_SEED_BYTES = 32

log = logging.getLogger("rpcnet.quic")

# If aioquic is certain to be used, import it now, so that the slow import does not stall a running event loop.
if read_variable(_VARIABLE) == "aioquic" or importlib.util.find_spec(_MODULE) is None:
    importlib.import_module("rpcnet._net.quic.python_engine.endpoint")


def engine_name(usual: str | None = None) -> str:
    """Return the name of the engine that new endpoints use: ``aioquic`` or ``native``.

    Args:
        usual: the engine to use unless ``RPCNET_ENGINE`` is set; None for the fastest that is installed.

    Raises:
        ConfigError: ``RPCNET_ENGINE`` has another value, or names an engine that is not installed.
    """
    name = read_variable(_VARIABLE)
    if not name:
        return usual or _best_engine()
    if name not in {"aioquic", "native"}:
        raise ConfigError(f"{_VARIABLE}={name!r}: there is no such engine; use 'aioquic' or 'native'")
    if name == "native" and (problem := _native_problem()):
        raise ConfigError(f"{_VARIABLE}=native: the native engine {problem}")
    return name


def native_codec() -> Engine | None:
    """Return the native codec; None if the native engine is missing, or ``RPCNET_ENGINE`` selects aioquic."""
    return None if read_variable(_VARIABLE) == "aioquic" else _installed_codec()


@functools.cache
def _installed_codec() -> Engine | None:
    return None if _native_problem() else cast(Engine, importlib.import_module(_MODULE).Codec)


def frame_splitter() -> Splitter:
    """Return the native implementation of ``split_frames`` if the native codec is used, and else the Python one."""
    return split_frames if read_variable(_VARIABLE) == "aioquic" else _installed_splitter()


@functools.cache
def _installed_splitter() -> Splitter:
    if _native_problem():
        return split_frames
    return cast(Splitter, importlib.import_module(_MODULE).split_frames)


def engine_advice() -> str:
    """Return why :func:`engine_name` is aioquic, and how to get the native engine; an empty string if it is native."""
    if engine_name() == "native":
        return ""
    if read_variable(_VARIABLE):
        return f"{_VARIABLE} selects aioquic, which is much slower for large values than the native engine."
    return (
        f"The native engine, which is much faster for large values, {_native_problem()}. To get it, install Rust "
        "(https://rustup.rs) and a C compiler, and install rpcnet again with RPCNET_BUILD_ENGINE=required, as "
        "docs/install.md describes."
    )


def report_traffic(engine: str, port: DatagramPort) -> None:
    """Log once per process how to get the native engine, if a port has moved much data without it."""
    if engine == "aioquic":
        counts = port.statistics()
        if counts.bytes_sent + counts.bytes_received >= _MUCH_BYTES and not read_variable(_VARIABLE):
            _warn_of_slow_engine()


@functools.cache
def _warn_of_slow_engine() -> None:
    """Log the warning. The cache makes every call after the first do nothing."""
    log.warning("this process has moved more than %d MB with aioquic. %s", _MUCH_BYTES // 10**6, engine_advice())


@functools.cache
def _best_engine() -> str:
    """Return the fastest engine that works. Because of the cache, a broken native engine is only logged once."""
    problem = _native_problem()
    # An engine that was never built is normal, and is only mentioned under heavy traffic; see `report_traffic`.
    if problem and not problem.startswith(_NOT_BUILT):
        log.warning("using aioquic, which is slower, because the native engine %s", problem)
    return "aioquic" if problem else "native"


def _native_problem() -> str:
    """Return why the native engine cannot be used; an empty string if it can."""
    try:
        native = importlib.import_module(_MODULE)
    except ModuleNotFoundError:
        try:
            return f"{_NOT_BUILT}: {_REASON.read_text(encoding='utf-8').strip()}"
        except OSError:
            return _NOT_BUILT
    except ImportError as error:
        return f"does not load: {error}"
    version: str = native.__version__
    # In "0.5.1", the interface "0.5" must match exactly, and the count of additions "1" is a minimum.
    interface, _, additions = version.rpartition(".")
    needed_interface, _, needed_additions = _VERSION.rpartition(".")
    if interface != needed_interface or int(additions) < int(needed_additions):
        return f"has version {version}, and this version of rpcnet needs {_VERSION}"
    return ""


def open_endpoint(
    port: DatagramPort,
    security: Security,
    name: str,
    config: RpcConfig,
    accept: Callable[[QuicLink], LinkHandler],
    *,
    wall_clock: Callable[[], float],
    accept_early: Callable[[QuicLink], EarlyLinkHandler] | None = None,
    clock: Callable[[], float] = trio.current_time,
    token_bytes: Callable[[int], bytes] = os.urandom,
    machine: str = "",
    engine: str | None = None,
) -> QuicEndpoint:
    """Return an endpoint for all QUIC connections of a port.

    Args:
        port: sends the datagrams, and knows how large they may be.
        security: issues this node's certificate and verifies those of others.
        name: this node's name.
        config: limits and timeouts.
        accept: returns the handler of a connection that another node opened, after verification.
        wall_clock: returns seconds since 1970, for the validity of certificates.
        accept_early: like ``accept``, for a peer that is identified by a ticket and sends before the handshake is
            complete; None without support for early data.
        clock: returns the time on the scale of the ``now`` arguments, for output that takes several bursts.
        token_bytes: returns random bytes.
        machine: distinguishes this machine from others; see ``resets.py``.
        engine: ``aioquic`` or ``native``; None for :func:`engine_name`.

    Raises:
        ConfigError: see :func:`engine_name`.
    """
    if (engine or engine_name()) == "aioquic":
        from .python_engine.endpoint import AioquicEndpoint  # noqa: PLC0415 - slow to import
        from .python_engine.engine import configure  # noqa: PLC0415 - as above

        identity = EndpointIdentity(security, name, config, clock=clock, wall_clock=wall_clock, configure=configure)
        return AioquicEndpoint(port, identity, config, accept, accept_early=accept_early, clock=clock, machine=machine)

    from .native_endpoint import NativeEndpoint, configure_native  # noqa: PLC0415 - needs the optional module

    native_identity = EndpointIdentity(
        security, name, config, clock=clock, wall_clock=wall_clock, configure=configure_native
    )
    seed = token_bytes(_SEED_BYTES)
    return NativeEndpoint(
        port, native_identity, config, accept, accept_early=accept_early, clock=clock, machine=machine, seed=seed
    )
