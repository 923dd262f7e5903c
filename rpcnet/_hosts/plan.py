"""The *plan* is all that a *script*, the user's program, sends to the *hosts* on which it starts workers.

The plan is fixed at the start, so that a restarted host gets the same code and settings as before.
"""

from __future__ import annotations

import os
import pickle
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

import attrs

from rpcnet._assembly.local_pool import LocalPool
from rpcnet._util.hidden import Hidden
from rpcnet.config import RpcConfig

from .host import Host, is_local
from .project import Project
from .roster import Roster
from .variables import Variables

if TYPE_CHECKING:
    from .code import Code
    from .keeper.environments import Installation
    from .mirror.rounds import Mirror


@attrs.frozen(kw_only=True)
class NodeSettings:
    """The settings of one host's node. The paths are those of the script's machine."""

    name: str
    tags: Mapping[str, str]
    workers: int | None
    pool: LocalPool
    """Creates the worker processes."""
    security: Hidden[Mapping[str, Any]]
    config: RpcConfig
    log_levels: Mapping[str, int]
    first_roots: list[str]
    """The script's own entries of ``sys.path`` that come before the standard library."""
    later_roots: list[str]
    """The script's own entries of ``sys.path`` that come after the standard library."""
    renamed: Mapping[str, str]
    """The packages that have another path in the copy of the code: the original path of each, by that other path."""
    stays_in_copy: bool
    """Whether a module's ``__file__`` leads to the copy of the code, even if the host shares the script's disk.

    The files of ``include=`` are then read as they were at the start.
    """
    project: Project
    has_chosen_directory: bool
    """Whether the user has set ``Host(directory=...)``."""
    variables: Variables
    is_local: bool
    """Whether the host is the script's own machine."""
    authkey: bytes | None = attrs.field(repr=False)
    """The script's key for ``multiprocessing``; only a local host gets it."""


@attrs.frozen(kw_only=True)
class Plan:
    """The hosts of a client, and what they run."""

    hosts: Mapping[str, Host]
    """By the names of their nodes. Each has the ``workers`` and the ``env`` that apply to it."""
    roster: Roster | None
    """Where an executor reads the states of the hosts; None for any other client."""
    pool: LocalPool
    security: Hidden[Mapping[str, Any]]
    config: RpcConfig
    silence_timeout: float
    """Seconds without a sign of life after which a host is lost."""
    log_levels: Mapping[str, int]
    code: Code
    project: Project
    mirror: Mirror | None
    """Keeps the files in ``mirror=`` equal on all machines; None without that argument."""
    installation: Installation | None
    """The packages that the hosts install; None if they install nothing."""
    imported: frozenset[str]
    """The top-level modules that the script has imported."""
    chosen_packages: frozenset[str]
    """The packages whose versions ``install=[...]`` has set."""
    named_variables: list[str]
    """The environment variables of the script that its code names."""
    required_variables: Mapping[str, str] = attrs.field(repr=False)
    """The digests of the variables that the script has set itself. A host must have them, or name them in ``env``."""
    hash_seed: str
    """The ``PYTHONHASHSEED`` of all worker processes."""
    needs_same_python: bool
    """Whether the hosts get bytecode, which belongs to one minor version."""

    def places_of_data(self) -> list[str]:
        """Return the directories that decide whether a host needs copies of the files in ``mirror=``.

        A host needs no copies if it *shares* all these directories with the script, as on a network file system. Each
        directory is checked separately, because any of them may be a mount point.
        """
        paths = (Path(name) for name in (*self.project.mirrored, *self.project.followed))
        # A path may be a file, or may not exist. Its closest existing directory then stands for it.
        nearest = [next(filter(os.path.isdir, (path, *path.parents))) for path in paths]
        # To prove that a host shares a directory, the script touches it (`keeper/sharing.py`), which needs the right to
        # write. So for a read-only directory, also check its first writable subdirectory.
        for top in nearest.copy():
            if os.access(top, os.W_OK):
                continue
            for directory, _, _ in islice(os.walk(top), 100):
                if os.access(directory, os.W_OK):
                    nearest.append(Path(directory))
                    break
        return list(dict.fromkeys([self.project.directory, *self.project.roots, *map(str, nearest)]))

    def places_of_code(self) -> list[str]:
        """Return the directories of the code. If a host shares them, its modules look for their data files there."""
        code = self.code
        return [*self.project.aliases, *code.first_roots, *code.later_roots, *code.renamed.values()]

    def node_settings(self, name: str) -> Hidden[bytes]:
        """Return the pickled settings of a node, which contain the secret."""
        host = self.hosts[name]
        code = self.code
        settings = NodeSettings(
            name=name,
            tags=dict(host.tags),
            workers=host.workers,
            pool=self.pool,
            authkey=self.pool.authkey if is_local(host) else None,
            security=self.security,
            # ssh never drops a datagram, so CUBIC, which only slows down after a loss, would queue megabytes of results
            # in ssh. The node's offers of free slots would have to wait behind these results.
            config=attrs.evolve(self.config, congestion_control="bbr"),
            log_levels=self.log_levels,
            first_roots=code.first_roots,
            later_roots=code.later_roots,
            renamed=code.renamed,
            stays_in_copy=code.has_data and self.mirror is None,
            project=self.project,
            has_chosen_directory=host.directory is not None,
            variables=Variables(host.env),
            is_local=is_local(host),
        )
        return Hidden(pickle.dumps(settings))
