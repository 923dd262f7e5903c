"""Examples out of a document, and the running of them.

A page under docs/ needs no registration: `test_docs_examples.py` finds all of them, and makes a test of each section.
The rules of this file, which authors of documents have to know:

* A section is the text below a ``##`` heading; the text above the first one is a section, too. A page with
  the line ``<!-- one session -->`` is a single section, so its files and nodes last until its end.
* A ``python`` block is a complete program, which a reader runs with ``python example.py``. How it runs here depends
  on its text:

  * If it calls ``asyncio.run``, or uses the blocking client, the executor, a ``local_cluster``, a ``ProcessPool``, a
    dashboard or httpx, it is a process on loopback.
  * If it ends with ``run(scenario, ...)``, it has a simulation of its own. It is the only block of its section.
  * Otherwise it runs in this process, on the simulated network and in virtual time, which costs far less. That
    includes a last line ``trio.run(main)``. Such a block sees the names of the earlier ones of its section.

* A ``python`` block that begins with ``# name.py`` is a file of that name. ``python name.py`` in a shell runs it as a
  process, so use that for a Trio program that needs real sockets, threads or time.
  A ``protobuf`` block that begins with ``// name.proto`` is a file too.
* A ``sh`` block runs in a shell. If it begins with ``rpcnet run``, ``agent`` or ``dashboard``, or with a program
  ``python serve_name.py``, each of its commands keeps running until the end of the section, unless the page kills it,
  and prints its first line before the next runs.
* A ``text`` block directly after one of these is what it prints, all of it; ``...`` stands for anything within a line,
  and on a line of its own for any lines. Without such a block it prints nothing.
* Processes and shells run in a directory that the section has for itself, with a secret in ``RPCNET_SECRET``. The port
  7946 of loopback, or 7000 where a section uses that, stands for one that is free. The first node that does not say
  where it listens does so there, and is asked by commands that do not say whom; by ``call`` and ``schema`` also for
  the others. The TCP ports 8080, 50051 and 50052 of loopback also stand for free ones, and ``gateway`` and ``relay``
  keep running too.
* Other blocks are for reading only.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import io
import logging
import os
import re
import secrets
import signal
import subprocess
import sys
import types
from collections.abc import Iterator
from pathlib import Path

import attrs

from _forked import Forked, plain_commands
from _ports import free_address

__all__ = ["Example", "Player", "Section", "read_sections", "tables_of"]

ROOT = Path(__file__).resolve().parent.parent.parent
_FENCE = re.compile(r"^```(\w*)$")
_CELL_END = re.compile(r"(?<!\\)\|")
_FILE = re.compile(r"(?:#|//) (\w+\.(?:py|proto))$")
_PROCESS = re.compile(
    r"\b(asyncio\.run\(|rpcnet\.ext\.(sync|futures)\b|local_cluster\(|ProcessPool\(|dashboard=|httpx\b)"
)
_TRIO_RUN = re.compile(r"^trio\.run\((\w+)\)\n\Z", re.MULTILINE)
_SERVING = ("rpcnet run", "rpcnet agent", "rpcnet dashboard", "rpcnet gateway", "rpcnet relay", "python serve_")
_OF_CLUSTERS = {"call", "schema"}
"""Commands that ask any node of a cluster."""
_USUAL = "127.0.0.1:7946"
_TCP_PORTS = ("127.0.0.1:8080", "127.0.0.1:50051", "127.0.0.1:50052")
_PORTS = (_USUAL, "127.0.0.1:7000")
_PATIENCE = 300
"""Seconds after which a process has failed; nothing takes that long, even on a busy machine."""


@attrs.frozen
class Example:
    """One block that is run, and what it prints."""

    language: str
    text: str
    line: int
    """The line of the document on which it begins."""
    output: str

    @property
    def is_process(self) -> bool:
        """Whether it is a program that needs a process of its own."""
        return self.language == "python" and _PROCESS.search(self.text) is not None


@attrs.frozen
class Section:
    """The examples below one heading of a document."""

    document: Path
    title: str
    examples: tuple[Example, ...]

    def __str__(self) -> str:
        """Return document and heading, as the name of a test."""
        return f"{self.document.relative_to(ROOT)}: {self.title}"

    @property
    def is_simulation(self) -> bool:
        """Whether its example starts a simulation, and therefore must not run inside one."""
        return self.examples[-1].text.splitlines()[-1].startswith("run(scenario")


def read_sections(document: Path) -> list[Section]:
    """Return the sections of a document that have something to run."""
    sections: dict[str, list[Example]] = {}
    title, language, start = "", None, 0
    block: list[str] = []
    last: int | None = None
    """The line behind the latest example, as long as its output may follow."""
    lines = document.read_text(encoding="utf-8").splitlines()
    headings = ("# ",) if "<!-- one session -->" in lines else ("# ", "## ")
    for number, line in enumerate(lines, 1):
        fence = _FENCE.match(line)
        if language is None and fence:
            language, start, block = fence[1], number + 1, []
        elif language is None:
            if line.startswith(headings):
                title = line.lstrip("# ")
            if line:
                last = None
        elif line == "```":
            found = sections.setdefault(title, [])
            if language in ("python", "sh") or (language == "protobuf" and _FILE.match(block[0])):
                found.append(Example(language, "\n".join(block) + "\n", start, ""))
                last = number
            elif language == "text" and last is not None:
                found[-1] = attrs.evolve(found[-1], output="\n".join(block))
                last = None
            language = None
        else:
            block.append(line)
    return [Section(document, title, tuple(found)) for title, found in sections.items() if found]


def tables_of(document: Path, heading: str) -> list[list[str]]:
    """Return the rows of all tables below a heading of any level, without their heads, as the texts of their cells."""
    rows: list[list[str]] = []
    is_inside = False
    for line in document.read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            is_inside = line.lstrip("# ") == heading
        elif is_inside and line.startswith("|"):
            cells = [cell.strip().replace("\\|", "|") for cell in _CELL_END.split(line)[1:-1]]
            if set("".join(cells)) <= set("-: "):
                rows.pop()  # what stands above is the head
            else:
                rows.append(cells)
    return rows


class Player:
    """Runs the examples of one section.

    Args:
        section: the section.
        directory: where processes run; empty.
    """

    def __init__(self, section: Section, directory: Path) -> None:
        self._section = section
        self._directory = directory
        self._module = types.ModuleType("example_" + re.sub(r"\W+", "_", str(section)).lower())
        self.secret = secrets.token_urlsafe(32)
        """The value of ``RPCNET_SECRET``."""
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self._port = free_address()
        text = "".join(example.text + example.output for example in section.examples)
        self._tcp_ports = {shown: free_address() for shown in _TCP_PORTS if shown in text}
        self._shown = next((port for port in _PORTS if port in text), _USUAL)
        self._environment = {**os.environ, "PATH": path, "RPCNET_SECRET": self.secret}
        self._whom = "RPCNET_NODE"
        self._serving: list[subprocess.Popen[str] | Forked] = []
        self._programs: list[subprocess.Popen[str] | Forked] = []
        """The serving processes that are not commands of rpcnet, and need not handle SIGTERM."""

    async def play(self) -> None:
        """Run all examples and compare what they print."""
        sys.modules[self._module.__name__] = self._module
        loggers = _loggers()
        try:
            for example in self._section.examples:
                printed = await self._run(example)
                place = f"{self._section.document.name}, line {example.line}"
                assert _fits(example.output, printed), f"{place}: printed\n{printed}\ninstead of\n{example.output}"
        finally:
            del sys.modules[self._module.__name__]
            _restore(loggers)
            for process in self._serving:
                process.send_signal(signal.SIGTERM)
            for process in self._serving:
                if process in self._programs:
                    self._finish(process, -signal.SIGTERM)
                else:
                    self._finish(process, -signal.SIGKILL)

    def play_simulation(self) -> None:
        """Run the only example, which starts a simulation, and compare what it prints. No event loop is needed."""
        assert len(self._section.examples) == 1
        with contextlib.suppress(StopIteration):
            self.play().send(None)
            raise AssertionError("the example awaits at top level")

    async def _run(self, example: Example) -> str:
        name = _FILE.match(example.text.partition("\n")[0])
        if name:
            (self._directory / name[1]).write_text(self._with_free_ports(example.text), encoding="utf-8")
            return ""
        if example.language == "sh":
            return self._shell(example.text)
        if example.is_process:
            program = self._directory / f"line_{example.line}.py"
            program.write_text(self._with_free_ports(example.text), encoding="utf-8")
            return self._finish(self._fork(["python", program.name]))
        return await self._inside(example)

    async def _inside(self, example: Example) -> str:
        text = _TRIO_RUN.sub(r"await \1()\n", example.text)
        source = "\n" * (example.line - 1) + text  # so that tracebacks name the line of the document
        flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
        code = compile(source, str(self._section.document), "exec", flags=flags, dont_inherit=True)
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            result = eval(code, self._module.__dict__)
            if inspect.iscoroutine(result):
                await result
        return printed.getvalue()

    def _with_free_ports(self, text: str) -> str:
        ports = {self._shown: self._port, **self._tcp_ports}
        return _replaced(text, ports)

    def _with_shown_ports(self, text: str) -> str:
        ports = {self._shown: self._port, **self._tcp_ports}
        return _replaced(text, {free: shown for shown, free in ports.items()})

    def _shell(self, text: str) -> str:
        text = self._with_free_ports(text)
        words = {line.split()[1] for line in text.splitlines() if line.startswith("rpcnet ")}
        self._whom = "RPCNET_SEEDS" if words and words <= _OF_CLUSTERS else "RPCNET_NODE"
        if text.startswith(_SERVING):
            return "".join(map(self._serve, text.replace("\\\n", "").splitlines()))
        if commands := plain_commands(text):
            return "".join(self._finish(self._fork(words)) for words in commands)
        return self._finish(self._start("bash", "-e", "-o", "pipefail", "-c", text))

    def _serve(self, command: str) -> str:
        """Start a command that keeps running, and return its first line."""
        plain = plain_commands(command)
        process = self._fork(plain[0]) if plain else self._start("bash", "-c", f"exec {command}")
        self._serving.append(process)
        if command.startswith("python "):
            self._programs.append(process)
        assert process.stdout is not None
        while (line := process.stdout.readline()).startswith("starting:"):  # only on a slow machine
            pass
        return self._with_shown_ports(line)

    def _fork(self, words: list[str]) -> Forked:
        return Forked(words, self._directory, self._variables)

    def _start(self, *command: str) -> subprocess.Popen[str]:
        pipe = subprocess.PIPE
        return subprocess.Popen(command, cwd=self._directory, env=self._variables, stdout=pipe, stderr=pipe, text=True)

    @property
    def _variables(self) -> dict[str, str]:
        bind = "127.0.0.1:0" if self._serving else self._port
        return {**self._environment, self._whom: self._port, "RPCNET_BIND": bind}

    def _finish(self, process: subprocess.Popen[str] | Forked, *allowed: int) -> str:
        try:
            said, complaint = process.communicate(timeout=_PATIENCE)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()
            raise
        assert process.returncode in (0, *allowed), f"it ended with {process.returncode}: {said}{complaint}"
        return said.replace(self._port, self._shown)


def _replaced(text: str, addresses: dict[str, str]) -> str:
    """Replace addresses in one pass, because a free port may be one that the page shows."""
    return re.sub("|".join(map(re.escape, addresses)), lambda found: addresses[found[0]], text)


def _loggers() -> dict[str, tuple[bool, list[logging.Handler]]]:
    """Return, by name, whether each logger propagates and who handles its records."""
    names = [name for name, logger in logging.root.manager.loggerDict.items() if isinstance(logger, logging.Logger)]
    return {name: (logging.getLogger(name).propagate, logging.getLogger(name).handlers[:]) for name in names}


def _restore(loggers: dict[str, tuple[bool, list[logging.Handler]]]) -> None:
    """Undo the changes of examples to loggers, which other tests use too."""
    for name in _loggers():
        logging.getLogger(name).propagate, logging.getLogger(name).handlers = loggers.get(name, (True, []))


def _fits(expected: str, printed: str) -> bool:
    return re.fullmatch("".join(_patterns(expected.strip().split("\n"))), printed.strip() + "\n") is not None


def _patterns(lines: list[str]) -> Iterator[str]:
    """A line of dots stands for any number of lines, including none, and dots within a line for any text."""
    for line in lines:
        yield r"(?:.*\n)*" if line.strip() == "..." else ".*".join(map(re.escape, line.split("..."))) + "\n"
