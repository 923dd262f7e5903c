"""Keeps the symbolic links that come back from hosts from leading the script to a file that is not mirrored.

The *script* is the user's program. *Hosts* run its tasks on copies of its files, and are not trusted. A *name* is a
path on the script's machine.

Checking each link alone is not enough. ``report -> s/secret`` leads nowhere, and ``s -> config`` to a mirrored
directory, but together they reach the excluded ``config/secret``. They may come in any order, from different hosts and
in different runs. So a new link is checked together with all links whose routes pass through its name.

The *route* of a link lists its path after each step of resolving it. In the example, the route of ``report`` is
``s/secret``, ``config/secret``. A route *passes through* its paths and all their parents, so also through ``s``, even
before that link exists.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping

from rpcnet._hosts.project import Project, parents_of

from .failures import Cause, Failure, Refused
from .tree import Tree

_MAX_STEPS = 64
"""No system follows more links in one path."""


class Symlinks:
    """The links of the script's machine, until its executor is idle again. Any thread may use this object."""

    def __init__(self, project: Project) -> None:
        self._project = project
        self._lock = threading.Lock()
        self._has_scanned = False
        self._passing: defaultdict[str, set[str]] = defaultdict(set)
        """For each name: the links whose routes pass through it."""

    @contextlib.contextmanager
    def adding(self, tree: Tree, new: Mapping[str, str], is_in_environment: Callable[[str], bool]) -> Iterator[None]:
        """Check new links, and let the block write them. Raise ``OSError`` if any link would then leave the mirror.

        ``new`` has their targets by name. ``is_in_environment`` returns whether a path is in a virtual environment,
        which is never mirrored.
        """
        project = self._project
        with self._lock:
            self._scan_once(tree)
            # Check the new links, and each link whose route they would change.
            rerouted = [link for name in new for link in self._passing.get(name, ())]
            for link in (*new, *rerouted):
                for path in self._trace(link, new):
                    is_excluded = project.excludes(path, is_directory=os.path.isdir(path))
                    if is_excluded or not project.carries_link(link, path) or is_in_environment(path):
                        text = f"with it, {project.shown(link)} would lead to a name that is not mirrored"
                        raise Refused(Failure(Cause.OTHER, text))
            yield

    def _scan_once(self, tree: Tree) -> None:
        """Record the routes of the links that exist already, unless that has been done."""
        if not self._has_scanned:
            for name, stamp in tree.scan(self._project.mirrored).items():
                if stamp.is_link:
                    self._trace(name, {})
            self._has_scanned = True

    def _trace(self, link: str, planned: Mapping[str, str]) -> list[str]:
        """Enter the route of a link in ``_passing``, and return the route.

        Every path of the route matters, because deleting another link can make that path the end of the route.

        Args:
            link: the name of the link.
            planned: the targets of links that are about to be written, by name.
        """
        route: list[str] = []
        path = link
        while len(route) < _MAX_STEPS and (path := self._step(path, planned)):
            route.append(path)
            for name in (path, *parents_of(path)):
                self._passing[name].add(link)
        return route

    def _step(self, path: str, planned: Mapping[str, str]) -> str:
        """Return a path with its first link resolved; empty if it has none."""
        project = self._project
        for name in reversed([path, *parents_of(path)]):
            if name in project.followed:
                continue  # `mirror=` lists this link, so hosts have a copy of its target. It counts as a directory.
            if target := _target_of(name, planned):
                resolved = os.path.join(os.path.dirname(name), target) + path.removeprefix(name)
                return project.without_alias(os.path.normpath(resolved))
        return ""


def _target_of(name: str, planned: Mapping[str, str]) -> str:
    """Return the target of a planned or existing link; empty if the name is not a link."""
    with contextlib.suppress(OSError):
        return planned.get(name) or os.readlink(name)
    return ""
