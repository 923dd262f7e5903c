"""Turns the distributions that a script uses into requirements for a host's pip, for ``install=``.

A *host* is another machine on which the user's *script* starts workers. A *distribution* is an installed package, and a
*pin* is a requirement for one exact version. A distribution is *private* if it has not come from an index such as PyPI.
Anyone could publish a package with its name, so a host must never ask an index for it. How a host gets a distribution
depends on its ``Source``, which says where the script's copy came from:

* ``INDEX``: the host installs ``name==version``.
* ``URL``, an archive or a repository: the host installs ``name @ URL``.
* ``COPIED``, such as an editable install: the host gets the files with the script's code, without pip.
* ``LOCAL``, a file of this machine or an unknown place: the host does not get it, and the script logs a warning.

Suppose that the script uses ``requests[socks]``. :class:`Closure` follows the installed metadata from there, and finds
``requests==2.32.3``, ``urllib3==2.2.1``, ``pysocks==1.7.1`` and so on. The host installs exactly these pins, and tells
pip not to follow their dependencies. So it reproduces the script's environment, even if ``pip check`` would object.

The rules of this file:

* Only a distribution from an index is requested by its name. The user can make an exception for a ``LOCAL``
  distribution, by listing its exact version in ``install=[...]``.
* Environment markers, such as ``sys_platform == "darwin"``, stay with their pins and are evaluated on the host, which
  may have another platform.
* pip only resolves dependencies where the script's environment cannot tell them: for the entries of ``install=[...]``,
  for other platforms, and for packages from Debian or conda, whose metadata may be incomplete. For that, pip gets a
  placeholder for each private name, so that it asks no index for such a name.
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Iterable, Iterator, Mapping

from packaging.requirements import InvalidRequirement, Requirement
from packaging.version import InvalidVersion, Version

from rpcnet._version import __version__
from rpcnet.errors import ConfigError

from .distributions import Distribution, Source
from .keeper.environments import canonical

log = logging.getLogger("rpcnet.client")
_EXTRA = re.compile(r'(?:^| and )extra == "([^"]*)"$|^extra == "([^"]*)" and ')
"""Finds the test ``extra == "name"`` at the end or at the beginning of a marker."""
_Markers = frozenset[str]
"""A condition: environment markers that must all hold. The empty set always holds."""


class Closure:
    """The transitive closure of some distributions: these distributions and all that they require.

    The results fill the fields of an ``Installation``, which is sent to the hosts::

        result      on which hosts      what the host does with it
        pins()      all                 installs these pins without their dependencies; this is the main list
        added       all                 lets pip resolve these requirements, with their dependencies
        foreign     other platforms     lets pip resolve these requirements, which the script does not need here
        compiled    other platforms     lets pip resolve these pins, whose wheels may require more there
        private()   all                 keeps pip from asking an index for these names
        builds()    all                 creates a new environment if one of these digests changes

    Args:
        installed: all distributions of the script, by name.
        used: the names of the distributions that the script uses directly.
        added: the entries of ``install=[...]``. The attribute ``added`` differs: it has only the entries that pip must
            resolve, and also some pins.

    Raises:
        ConfigError: an entry of ``added`` is not a requirement, or names something that is copied.
    """

    def __init__(self, installed: Mapping[str, Distribution], used: Iterable[str], added: Iterable[str]) -> None:
        self._installed = installed
        self._reached: dict[tuple[str, str], set[_Markers]] = {}
        """By name and extra ("" for none): the alternative conditions under which a distribution is needed."""
        self._requirers: dict[str, set[str]] = {}
        """By name: the distributions that require it."""
        self._broken: set[str] = set()
        """The *broken* distributions, which have a requirement that the script's environment does not meet."""
        self.added: list[str] = []
        """The requirements that pip must resolve: entries of ``install=[...]``, and pins from Debian or conda."""
        self.replaced: set[str] = set()
        """The names for which an entry of ``install=[...]`` takes the place of the script's version."""
        self.foreign: set[str] = set()
        """The requirements that only apply on other platforms."""
        for requirement in map(_parsed, added):
            self._add(requirement)
        for name in used:
            if name in installed and name != "pip":  # pip is often imported, but only installed if it is required
                self._reach(name, "", frozenset())

        # The closure is now complete, as far as the installed metadata tells. The rest of this method finds the pins
        # whose metadata may not list all that a host needs, so that pip must resolve them. Debian and conda omit
        # requirements (`hides_requirements`), and the wheel for another platform may have more (`is_compiled`).
        #
        # But pip must not resolve a pin that is broken, or that depends on a broken package. pip would try to meet the
        # unmet requirement, and would change a version, or ask an index for what may be a private project. Packages of
        # the operating system are public, so they stay resolvable even if they are broken.
        unresolvable = {name for name in self._with_requirers(self._broken) if not installed[name].is_of_system}
        resolvable = {
            installed[name]: _with_markers(_pin(installed[name]), markers)
            for (name, extra), markers in sorted(self._reached.items())
            if not extra and name not in ("rpcnet", *self.replaced, *unresolvable)
        }
        self.added += [pin for distribution, pin in resolvable.items() if distribution.hides_requirements]
        self.compiled = [pin for distribution, pin in resolvable.items() if distribution.is_compiled]
        """The pins that pip only resolves on a host with another system, where their wheels may require more."""

    def _add(self, requirement: Requirement) -> None:
        """Take an entry of ``install=[...]``.

        The effect depends on the entry, and on where the script's own copy came from. With ``torch`` 2.9.0::

            entry           script's copy   effect
            any             none            pip gets the entry as it is
            torch @ URL     index, URL      pip gets the entry as it is, and it replaces the script's pin
            torch==2.8.0    index           the same
            torch==2.8.0    URL             an error, because the versions differ
            torch==2.9.0    URL             the script's pin stays, so the host installs from the URL
            torch           index, URL      the script's pin stays
            torch[extra]    index, URL      the script's pin stays, and pip also resolves that pin with the extra

        For a ``LOCAL`` copy, only a URL or an exact version is allowed, and replaces the copy. In all cases, the
        script's own copy and its requirements become a part of the closure.
        """
        name = canonical(requirement.name)
        installed = self._installed.get(name)  # the script's own distribution of that name
        if name == "rpcnet" or (installed is not None and installed.is_copied):
            raise ConfigError(f"install: the hosts get a copy of {name}, so remove it from the list")
        if installed is not None and installed.source is not Source.INDEX:
            _check_private(requirement, installed)
        if installed is None or requirement.url or (requirement.specifier and installed.source is not Source.URL):
            # The entry chooses its own version or origin. With a marker, it may not apply on every host, so the
            # script's pin stays.
            if not requirement.marker:
                self.replaced.add(name)
            self.added.append(str(requirement))
        # From here on, the script's own version is kept. Only a distribution from a URL can still have a specifier.
        elif not requirement.specifier.contains(_normalized(installed.version), prereleases=True):
            raise ConfigError(f"install: the script has {name} from a URL, so give another version as '{name} @ URL'")
        elif requirement.extras:  # the script may lack what these require
            line = _pin(installed, f"[{','.join(sorted(requirement.extras))}]")
            self.added.append(f"{line} ; {requirement.marker}" if requirement.marker else line)
        if installed is not None:
            for extra in ("", *map(canonical, requirement.extras)):
                self._reach(name, extra, frozenset())

    def _reach(self, name: str, extra: str, markers: _Markers) -> None:
        """Record that an extra of a distribution is needed under a condition, and follow its requirements."""
        known = self._reached.get((name, extra), set())
        # A condition with fewer markers holds more often, so it makes a condition with more markers redundant.
        if any(condition <= markers for condition in known):
            return
        self._reached[name, extra] = {condition for condition in known if not markers <= condition} | {markers}
        distribution = self._installed[name]
        for requirement, marker in _required_by(distribution, extra):
            required = canonical(requirement.name)
            # The requirement is needed under the condition of its requirer, together with its own marker.
            needed_if = markers | {marker} if marker else markers
            if _applies_here(requirement, extra) and not self._meets(requirement):
                self._broken.add(name)
            if required in self._installed:
                self._requirers.setdefault(required, set()).add(name)
                for required_extra in ("", *map(canonical, requirement.extras)):
                    self._reach(required, required_extra, needed_if)
            elif distribution.source is Source.INDEX and name not in self.replaced and needed_if:
                # The script lacks this requirement, which has markers. If they do not hold here, another platform may
                # need it. Only a requirer from an index counts, because a private package may require private names,
                # which must not go to an index. A replaced requirer does not count either, because its metadata
                # describes a version that the host does not get.
                requirement.marker = None  # `needed_if` includes this marker
                line = _with_markers(str(requirement), [needed_if])
                if not _applies_here(Requirement(line)):
                    self.foreign.add(line)

    def _meets(self, requirement: Requirement) -> bool:
        """Return whether the script's environment meets a requirement."""
        installed = self._installed.get(canonical(requirement.name))
        return installed is not None and requirement.specifier.contains(
            _normalized(installed.version), prereleases=True
        )

    def _with_requirers(self, names: Iterable[str]) -> list[str]:
        """Return the names, and all distributions that require them directly or indirectly."""
        all_names = list(names)
        for name in all_names:  # the list grows during the loop
            all_names += self._requirers.get(name, set()).difference(all_names)
        return all_names

    def pins(self) -> Iterator[str]:
        """Yield an exact requirement for each distribution that a host can fetch, and warn of the others."""
        for name in sorted({name for name, _ in self._reached} - {"rpcnet", *self.replaced}):
            distribution = self._installed[name]
            if distribution.source is Source.LOCAL:  # It was installed from a file of this machine.
                log.warning(
                    "the hosts do not get %s, which was installed from %s; install it in editable mode (pip's option "
                    "-e), so that it is copied, or pin it in install=[...] if their index has this very package",
                    name,
                    distribution.url or "an unknown place",
                )
            elif distribution.source is not Source.COPIED:  # An editable install is copied with the script's code.
                yield _with_markers(_pin(distribution), self._reached[name, ""])

    def builds(self) -> Iterator[str]:
        """Yield a digest of each distribution that a host fetches, and whose content can change within a version.

        If a digest changes, the host creates a new environment, although the pins are the same.
        """
        for name in sorted({name for name, _ in self._reached} - {"rpcnet"}):
            distribution = self._installed[name]
            is_local_and_replaced = distribution.source is Source.LOCAL and name in self.replaced
            if distribution.source is Source.URL or is_local_and_replaced:
                yield distribution.build

    def private(self) -> list[tuple[str, str, str]]:
        """Return the name, the version and perhaps the URL of each distribution that must not come from an index."""
        return [("rpcnet", __version__, "")] + [
            (name, _normalized(distribution.version), distribution.url if distribution.source is Source.URL else "")
            for name, distribution in sorted(self._installed.items())
            if distribution.source is not Source.INDEX and name not in ("rpcnet", *self.replaced)
            if re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", name)  # a valid name of a distribution
        ]


def _check_private(requirement: Requirement, installed: Distribution) -> None:
    """Refuse an entry with which a host could ask its index for a private name by accident."""
    name = installed.name
    is_local = installed.source is Source.LOCAL
    # In a range, a stranger's higher version would win.
    is_exact = any(clause.operator in ("==", "===") and "*" not in clause.version for clause in requirement.specifier)
    if is_local and not (requirement.url or is_exact):
        raise ConfigError(
            f"install: the script has {name} from a path, and an index may have another package of that name; "
            f"write '{name} @ URL', or '{name}=={installed.version}' if the hosts' index has this very package"
        )
    # With a marker, the entry would not count as `replaced`, so `Closure.private` would still list the old origin.
    if requirement.marker and (is_local or requirement.url):
        raise ConfigError(
            f"install: {name} is not from an index, so its entry must hold for all hosts; remove its marker"
        )


def _pin(distribution: Distribution, extras: str = "") -> str:
    """Return the requirement for exactly the script's version of a distribution."""
    origin = f"=={distribution.version}" if distribution.source is Source.INDEX else f" @ {distribution.url}"
    return distribution.name + extras + origin


def _parsed(text: str) -> Requirement:
    try:
        return Requirement(text)
    except InvalidRequirement:
        raise ConfigError(f"install: {text!r} is not a requirement, such as 'torch==2.9.0' or 'name @ URL'") from None


def _normalized(version: str) -> str:
    """Return a version in its standard spelling; "0" if it is not a valid version."""
    with contextlib.suppress(InvalidVersion):
        return str(Version(version))
    return "0"


def _required_by(distribution: Distribution, extra: str) -> Iterator[tuple[Requirement, str]]:
    """Yield the requirements of an extra, or the usual requirements if the extra is "".

    Each comes with the rest of its marker, without the test for the extra; empty if nothing is left.
    """
    for text in distribution.requirements:
        try:
            requirement = Requirement(text)
        except InvalidRequirement:  # old versions of pip accepted specifiers such as >=1.*
            try:
                # Try again without the version specifier.
                requirement = Requirement(re.sub(r"^([^;(<>=!~]*)[^;]*", r"\1", text))
            except InvalidRequirement:
                continue
        marker = str(requirement.marker or "")
        match = _EXTRA.search(marker)
        rest = _EXTRA.sub("", marker)
        if re.search(r"\bextra\b", rest):  # The marker is too intricate to take apart, so evaluate it for this machine.
            if _applies_here(requirement, extra):
                yield requirement, ""
            continue
        # The name of the extra is in group 1 if its test ends the marker, and in group 2 if the test begins it.
        its_extra = canonical(match[1] or match[2] or "") if match else ""
        if its_extra == extra:
            yield requirement, rest


def _applies_here(requirement: Requirement, extra: str = "") -> bool:
    """Return whether the marker of a requirement holds on this machine, given the requested extra."""
    with contextlib.suppress(ValueError):  # it compares something that is not a version
        return requirement.marker is None or requirement.marker.evaluate({"extra": extra})
    return True


def _with_markers(line: str, alternatives: Iterable[_Markers]) -> str:
    """Append a marker to a requirement, which holds if any of the alternative conditions does."""
    terms = []
    for markers in alternatives:
        parts = [f"({marker})" if " or " in marker else marker for marker in sorted(markers)]
        terms.append(" and ".join(parts))
    if not all(terms):
        return line  # One alternative always holds.
    return f"{line} ; {' or '.join(sorted(terms))}"
