"""Reads the TOML file of ``--config``, for ``rpcnet run`` and ``rpcnet agent``.

A file has three kinds of content::

    bind = "0.0.0.0:7946"  # an option of the command

    [gossip]  # a *part*: a group of settings in rpcnet.NodeConfig
    max_members = 500

    [arguments]  # arguments for the user's application
    model = "small"

Each kind has its own function. ``read_file`` makes the options the defaults of the command line. ``configured`` applies
the parts to the *profile*, the ``NodeConfig`` that ``--profile`` has chosen. ``arguments_in`` returns the arguments.
``keys_in`` lists the settings, for code that must know whether the file sets one of them.

The rules of this file:

* A setting that is also an option has the option's name. Options and environment variables override the file.
* The other settings have their names from :class:`rpcnet.NodeConfig`.
* Names may be written in capitals, and with dashes instead of underscores. But the names and values of tags, and the
  names of the application's arguments, are kept as they are written.
* An unknown or invalid setting is an error, which names the file, the line, the cause and the fix. But ``[tags]`` and
  ``[arguments]`` accept any name, so a setting that has slipped into one of them only causes a warning.

``tomllib`` does not report the lines of keys. So methods pass on the *origin* of a value, such as ``"gossip",
"max_members"``: the names of its tables, and its own name. ``_File._line`` searches the text for these names.
"""

from __future__ import annotations

import contextlib
import json
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence
from decimal import Decimal
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import attrs
import click

import rpcnet
from rpcnet._net.addresses import check_setting
from rpcnet._net.seeds.seeds import check_seed
from rpcnet._net.variables import OF_ACCESS
from rpcnet._services.application import ArgumentText
from rpcnet._util.hidden import HiddenText
from rpcnet._util.text import decode_text

from ._options import split_seeds
from ._unused import warn_unused

# The names that a file may have outside of tables, in groups.
_ADDRESSES = {"bind": False, "advertise": True, "metrics": False}
"""The options that are addresses, and whether other nodes dial them."""
_OF_SECURITY = ("cluster", "ca", "cert", "key", "gossip_keys")
_OPTIONS = ("name", *_ADDRESSES, "exit_on_new_address", "profile", "drain_timeout", "log_level", *_OF_SECURITY)
"""The options of every command that runs a node, except seeds and tags."""
_OF_NODES = ("join", "join_timeout", "leave_timeout", "admins")
"""The plain fields of ``NodeConfig`` that have no option."""
_PARTS = ("gossip", "detector", "partition", "rpc", "supervision")
"""The fields of ``NodeConfig`` that are groups of settings. Each is a table in the file."""
_LISTS = ("middleware", "client_middleware", "propagate_metadata", "log_metadata")
"""The options that take a list of strings."""
_OF_REQUESTS = ("access_log", "prefer_zone", "tracebacks", *_LISTS)
"""The options that affect how calls are made and served."""
_OF_RUN = ("store", "workers", "kill_after", "max_calls", "max_calls_jitter", "max_memory", *_OF_REQUESTS)
"""The options that only ``rpcnet run`` has."""
_COUNTS = ("workers", "max_calls", "max_calls_jitter")
"""The options that take a whole number."""
_KNOWN = (*_OPTIONS, *_OF_RUN, "seeds", "tags", "arguments", *_OF_NODES, *_PARTS)
"""Every name that may occur at the top level of a file."""

_STRATEGIES = {kind.__name__: kind for kind in (rpcnet.KeepMajority, rpcnet.StaticQuorum, rpcnet.KeepOldest)}
"""The values for ``strategy`` in the table ``[partition]``."""


def read_file(context: click.Context, _: click.Parameter, path: Path | None) -> Path | None:
    """Read a file, and make its values the defaults of the command's options. This is the callback of ``--config``.

    Raises:
        ConfigError: the file cannot be read, or a setting is invalid; the message names file, line and rule.
    """
    if path is None:
        return None
    file = _File(path)
    options = {name: file.option(context, name) for name in (*_OPTIONS, *_OF_RUN) if name in file.settings}
    # Only `rpcnet run` has an application. `rpcnet agent` must reject the settings for an application.
    runs_application = any(parameter.name == "application" for parameter in context.command.params)
    if not runs_application:
        file.refuse_any(*_OF_RUN, "arguments")
    file.report_misplaced_settings()
    if "seeds" in file.settings:
        options["seeds"] = file.seeds()
    if "tags" in file.settings:
        options["tags"] = [f"{key}={value}" for key, value in file.tags()]
    # click looks in `default_map` for the options that were not given.
    context.default_map = {**(context.default_map or {}), **options}
    return path


def configured(config: rpcnet.NodeConfig, path: Path | None) -> rpcnet.NodeConfig:
    """Return ``config`` with the changes that a file makes to it; unchanged if there is no file.

    Raises:
        ConfigError: a setting does not exist, or is out of range; the message names file, line and rule.
    """
    return config if path is None else _File(path).configured(config)


def arguments_in(path: Path | None) -> dict[str, ArgumentText]:
    """Return the application's arguments from a file, if there is one. Each value is a text, as on the command line.

    Raises:
        ConfigError: ``arguments`` is not a table.
    """
    return {} if path is None else _File(path).arguments()


def keys_in(path: Path | None) -> dict[str, object]:
    """Return all settings in a file except the arguments, as a flat dict with keys such as ``rpc.lanes``.

    Raises:
        ConfigError: the file cannot be read.
    """
    if path is None:
        return {}
    flat: dict[str, object] = {}
    for name, value in _File(path).settings.items():
        if name in _PARTS and isinstance(value, dict):
            flat |= {f"{name}.{_normalized(key)}": inner for key, inner in value.items()}
        elif name != "arguments":
            flat[name] = value
    return flat


@cache
def _read_pipe(path: Path) -> bytes:
    """Read a file such as ``/dev/stdin`` only once, because it is empty the second time."""
    return path.read_bytes()


def _syntax_hint(text: str, problem: str) -> str:
    """Return a hint to append to a syntax error of TOML, for two common mistakes; otherwise an empty string."""
    # Text that was copied from a document may have a character that only looks like a space or a quote.
    if position := re.search(r"line (\d+), column (\d+)", problem):
        line, column = map(int, position.groups())
        character = text.split("\n")[line - 1][column - 1 : column]
        if not character.isascii() and not character.isalnum():
            return f"; the character there is U+{ord(character):04X} {unicodedata.name(character, '')}".rstrip()
    if "Invalid value" in problem:
        return '; text needs quotes around it, as in name = "till"'
    return ""


def _places() -> dict[str, str]:
    """Return for the name of each setting where it belongs in a file, in words such as "below [gossip]"."""
    # For a name that exists both in a part and at the top level, the top level wins.
    parts = attrs.asdict(rpcnet.NodeConfig(), recurse=False)
    places = {field.name: f"below [{part}]" for part in _PARTS for field in attrs.fields(type(parts[part]))}
    return places | dict.fromkeys(_KNOWN, "above the first table")


def _normalized(name: str) -> str:
    """Return the standard spelling of a setting's name: ``Drain-Timeout`` becomes ``drain_timeout``."""
    return name.strip().lower().replace("-", "_")


def _as_int_if_whole(value: Any) -> Any:
    """Return a whole number as an ``int``. To TOML, ``1e6`` and ``4.0`` are floats."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _with_ints(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return a table in which each whole number is an ``int``, which all settings that take a number accept."""
    return {name: _as_int_if_whole(value) for name, value in table.items()}


def _as_json(value: Any) -> Any:
    """Convert a TOML value that ``json`` cannot serialize: a ``Decimal``, a date or a time."""
    return float(value) if isinstance(value, Decimal) else value.isoformat()


class _File:
    """A parsed settings file. ``settings`` has its top-level values, under normalized names.

    Args:
        path: the path of the file.

    Raises:
        ConfigError: the file cannot be read, or contains anything but settings.
    """

    def __init__(self, path: Path) -> None:
        import tomllib  # noqa: PLC0415 - most commands have no file

        self._path = path
        self._parse = tomllib.loads
        try:
            self._text = decode_text(path.read_bytes() if path.is_file() else _read_pipe(path))
            self._lines = self._text.split("\n")
            written = self._parse(self._text)
        except OSError as error:
            raise rpcnet.ConfigError(f"{path}: {error.strerror}") from None
        except tomllib.TOMLDecodeError as error:
            hint = _syntax_hint(self._text, str(error))
            raise rpcnet.ConfigError(f"{path}: is not valid TOML: {error}{hint}") from None
        except ValueError as error:
            raise rpcnet.ConfigError(f"{path}: {error}") from None
        self.settings = self._checked_names(written, _KNOWN)
        if isinstance(self.settings.get("store"), str):  # A URL may have a password.
            self.settings["store"] = HiddenText(self.settings["store"])

    def option(self, context: click.Context, name: str) -> Any:
        """Check the value of an option, and return it as text, as if it came from the command line."""
        if name in _LISTS:
            return self._strings(name)
        if name == "store":
            if not isinstance(self.settings[name], str):
                self._refuse('store must be text in quotes, as in store = "state.db"', name)
            return self.settings[name]
        single = self._single(self.settings[name], name)
        value = str(_as_int_if_whole(single) if name in _COUNTS else single)
        option = next((parameter for parameter in context.command.params if parameter.name == name), None)
        if name in _ADDRESSES:
            check_setting(f"{self._path}: {self._line(name)}{name}", value, is_dialled=_ADDRESSES[name])
        elif option is not None:  # It is None if `rpcnet agent` gets an option of `run`, which `read_file` refuses.
            try:
                # click will parse the value again later, but its error would not name the file and the line.
                option.process_value(context, value)
            except click.BadParameter as error:
                self._refuse(f"{name} = {value!r}: {error.message}", name)
        return value

    def _strings(self, name: str) -> list[str]:
        """Return a setting that is a string or an array of strings, as a list."""
        value = self.settings[name]
        items = value if isinstance(value, list) else [value]
        if not all(isinstance(item, str) for item in items):
            self._refuse(f"{name} must be a string, or an array of strings", name)
        return list(items)

    def refuse_any(self, *names: str) -> None:
        """Raise an error if the file has one of these settings, which are only for ``rpcnet run``."""
        for name in names:
            if name in self.settings:
                self._refuse(f"{name} is only for 'rpcnet run'", name)

    def report_misplaced_settings(self) -> None:
        """Report settings that have ended up in ``[tags]`` or ``[arguments]``, which accept any name.

        This happens when a user appends ``log_level = "debug"`` to a file, because in TOML that line belongs to the
        last table. A user who really wants such a tag can write the key in quotes, which avoids the report.

        Raises:
            ConfigError: the setting decides who may call. Other settings only get a warning.
        """
        places = _places()
        # Among the tags, the name of any setting is suspicious. Among the arguments, only a few names are: a name such
        # as `workers` is usual there, and an application rejects unknown arguments anyway, unless it takes **kwargs.
        suspicious_names = {"tags": tuple(places), "arguments": (*_OF_REQUESTS, "admins")}
        for table, names in suspicious_names.items():
            for key in self._bare_keys_below(table):
                name = _normalized(key)
                if name in names:
                    reason = f'it is one of the [{table}]; move it {places[name]}, or write "{key}" to keep it there'
                    if name in OF_ACCESS:
                        self._refuse(f"the setting {key} has no effect, because {reason}", table, key)
                    warn_unused(f"{self._path}: {self._line(table, key)}the setting {key}", reason)

    def _bare_keys_below(self, table: str) -> list[str]:
        """Return the keys without quotes in a table and its subtables. This reads the text, which shows the quotes."""
        header = rf"""^[ \t]*\[[ \t"']*{table}\b.*?$"""  # A line such as `[tags]` or `[tags.topology]`.
        next_header_or_end = r"(?=^[ \t]*\[|\Z)"
        sections = re.findall(rf"(?ims){header}(.*?){next_header_or_end}", self._text)
        bare_key = r"(?m)^[ \t]*([\w-]+)[ \t]*[=.]"  # The first word of a line, before `=` or a dot.
        return re.findall(bare_key, "".join(sections))

    def arguments(self) -> dict[str, ArgumentText]:
        """Return the application's arguments, each value as JSON text."""
        if "arguments" not in self.settings:
            return {}
        self._table("arguments")  # This checks that it is a table.
        # Parse the file again with exact numbers, because the application may want a Decimal. `_checked_names` is only
        # needed to find a table that is spelled differently, such as `[Arguments]`.
        table = self._checked_names(self._parse(self._text, parse_float=Decimal), _KNOWN)["arguments"]
        arguments = {}
        for name, value in table.items():
            text = ArgumentText(str(value) if isinstance(value, Decimal) else json.dumps(value, default=_as_json))
            text.place = f"{self._path}: {self._line('arguments', name)}"
            arguments[name] = text
        return arguments

    def seeds(self) -> list[str]:
        """Check the seeds, and return them."""
        seeds = self.settings["seeds"]
        if not isinstance(seeds, list) or not all(isinstance(seed, str) for seed in seeds):
            self._refuse('seeds must be an array of texts, as in seeds = ["10.0.0.1:7946"]', "seeds")
        for seed in split_seeds(seeds):
            check_seed(f"{self._path}: {self._line('seeds')}seeds", seed)
        return seeds

    def tags(self) -> Iterator[tuple[str, str]]:
        """Yield the tags, with their values as they are written: ``version = 1.10`` must not become "1.1"."""
        self._table("tags")  # This checks that it is a table.
        written = self._parse(self._text, parse_float=str)  # Parse the file again, and keep floats as text.
        yield from self._flat(self._checked_names(written, _KNOWN)["tags"])

    def _flat(self, table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, str]]:
        """Yield the tags in a table and its subtables, with dotted names."""
        for key, value in table.items():
            if isinstance(value, dict):  # To TOML, the line `topology.zone = "eu"` is a subtable.
                yield from self._flat(value, f"{prefix}{key}.")
            elif "=" in key:
                self._refuse(f"the tag {key!r} must not have = in its name", "tags")
            else:
                yield f"{prefix}{key}", self._as_written(value, "tags", key)

    def _as_written(self, value: Any, *origin: str) -> str:
        """Return a single value as text, spelled as it is in the file."""
        if isinstance(self._single(value, *origin), str):  # `_single` also rejects an array.
            return str(value)
        # Parsing loses spellings such as 0x1F or 1_000. So find a line with this key whose text has the same value.
        key = origin[-1]
        assignment = rf"{re.escape(key)}[\"']?[ \t]*=[ \t]*([^#\n]+)"  # The group is the text from `=` to a comment.
        for written in re.findall(assignment, self._text, re.IGNORECASE):
            with contextlib.suppress(ValueError):  # The text is not valid TOML.
                if self._parse(f"value = {written}")["value"] == value:
                    return str(written).strip()
        return str(value).lower() if isinstance(value, bool) else str(value)

    def _single(self, value: Any, *origin: str) -> Any:
        """Return a value; raise an error if it is an array or a table."""
        if isinstance(value, (list, dict)):
            self._refuse(f"{origin[-1]} must be one value: text in quotes, or a number", *origin)
        return value

    def configured(self, config: rpcnet.NodeConfig) -> rpcnet.NodeConfig:
        """Return ``config`` with the changes that this file makes to its plain fields and to its parts."""
        changes = {name: self.settings[name] for name in _OF_NODES if name in self.settings}
        for part in _PARTS:
            if part in self.settings:
                changes[part] = self._configured_part(part, getattr(config, part))
        return self._changed(config, changes)

    def _configured_part[C: attrs.AttrsInstance](self, part: str, old: C) -> C:
        """Return one part of a config, such as its ``GossipConfig``, with the changes from the table of that name."""
        field_names = [field.name for field in attrs.fields(type(old))]
        table = self._checked_names(self._table(part), field_names, part)
        # A few settings, such as `access_log`, may be written either in their part or at the top level, but not both.
        for name in table.keys() & self.settings.keys():
            self._refuse(f"{name} is set twice", part, name)
        if "strategy" in table:
            table["strategy"] = self._strategy(table["strategy"])
        return self._changed(old, table, part)

    def _changed[C: attrs.AttrsInstance](self, old: C, changes: Mapping[str, Any], *origin: str) -> C:
        """Return a config, or a part of one, with changes. An error gets the line of the setting that it names."""
        try:
            return attrs.evolve(old, **_with_ints(changes))  # type: ignore[misc]  # every part is an attrs class
        except rpcnet.ConfigError as error:
            # The message begins with the class and the field, as in "GossipConfig.max_members".
            if field := re.match(r"\w+\.(\w+)", str(error)):
                self._refuse(str(error), *origin, field[1])
            self._refuse(str(error), *origin)  # `_refuse` always raises, so this is only reached without a field.

    def _strategy(self, value: Any) -> rpcnet.QuorumStrategy | None:
        """Return the quorum strategy that a value names; None for ``"none"``.

        The value is either a name such as ``"KeepMajority"``, or a table that maps one name to its keyword arguments.
        """
        if isinstance(value, dict) and len(value) == 1:
            [(name, settings)] = value.items()
        else:
            name = value
            settings = {}
        if name == "none":
            return None
        is_known = isinstance(name, str) and name in _STRATEGIES
        if not is_known or not isinstance(settings, dict):
            self._refuse(f"strategy = {value!r}: must be none, {', '.join(_STRATEGIES)}", "partition", "strategy")
        try:
            strategy: rpcnet.QuorumStrategy = _STRATEGIES[name](**_with_ints(settings))
        except (TypeError, rpcnet.ConfigError) as error:
            # The arguments may be in a subtable such as `[partition.strategy.StaticQuorum]`. So report the line that
            # has the strategy's name, instead of the line that has the word "strategy".
            self._refuse(f"strategy {name}: {error}", "partition", name)
        return strategy

    def _table(self, name: str) -> dict[str, Any]:
        """Return a top-level value; raise an error unless it is a table."""
        table = self.settings[name]
        if not isinstance(table, dict):
            self._refuse(f"{name} must be a table: write [{name}] and its settings below", name)
        return table

    def _checked_names(self, table: Mapping[str, Any], known: Sequence[str], part: str = "") -> dict[str, Any]:
        """Return a table with normalized names; raise an error for a name that is not ``known``, or is repeated.

        ``part`` is the name of the table; empty for the top level of the file.
        """
        normalized: dict[str, Any] = {}
        for written, value in table.items():
            name = _normalized(written)
            if name not in known:  # Suggest the right table, or a similar name, or else list all names.
                from difflib import get_close_matches  # noqa: PLC0415 - only an error needs it

                if place := _places().get(name):
                    hint = f"move it {place}"
                elif similar := get_close_matches(name, known, 1):
                    hint = f"did you mean {similar[0]!r}?"
                else:
                    hint = f"the settings are: {', '.join(known)}"
                if part:
                    self._refuse(f"[{part}] has no setting {written!r}; {hint}", part, written)
                self._refuse(f"{written!r} is not a setting; {hint}", written)
            if name in normalized:
                self._refuse(f"{name} is set twice", written)
            normalized[name] = value
        return normalized

    def _refuse(self, problem: str, *origin: str) -> NoReturn:
        """Raise the error for a problem with the setting at this origin."""
        raise rpcnet.ConfigError(f"{self._path}: {self._line(*origin)}{problem}")

    def _line(self, *origin: str) -> str:
        """Return a prefix such as ``"line 3: "`` for the setting at this origin; empty if its line is not found."""
        # For ("gossip", "max_members"), find the first line with `gossip`, and from there on the first with the key.
        number = 0
        for name in origin:
            number = self._find_line(name, start=max(1, number))
        return f"line {number}: " if number else ""

    def _find_line(self, name: str, *, start: int) -> int:
        """Return the number of the first line from ``start`` on that has a name as a key or table; 0 if none does."""
        any_spelling = re.escape(name).replace("_", "[-_]")
        whole_word = re.compile(rf"(?<![\w-]){any_spelling}(?![\w-])", re.IGNORECASE)
        for number, line in enumerate(self._lines[start - 1 :], start):
            without_value_and_comment = re.split("[=#]", line)[0]
            if whole_word.search(without_value_and_comment):
                return number
        return 0
