"""A script that uses hosts, and evaluates the expressions that a test sends it."""

from __future__ import annotations

import contextlib
import json
import os
import queue
import subprocess
import sys
import threading
import time
from pathlib import Path

PATIENCE = 180

SCRIPT = """
import json, logging, os, sys, time, traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import rpcnet
from rpcnet.ext.sync import Host, scatter, start_workers


@rpcnet.service(concurrency=1, enter=True)
class Jobs:
    def __init__(self, factor: int = 1) -> None:
        self.factor = factor

    def __enter__(self):
        return self

    def __exit__(self, *error):
        print("left", end="", file=sys.stderr)

    @rpcnet.rpc
    def run(self, expression: str, data: bytes = b"") -> str:
        return json.dumps(eval(expression))

    @rpcnet.rpc(idempotent=True)
    def repeatable(self, expression: str) -> str:
        return json.dumps(eval(expression))

    @rpcnet.rpc
    def echo(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        yield from blocks


def echoes(data):
    blocks = [data, b"", data[::-1], data[:7]]
    with cluster.stub(Jobs).echo(iter(blocks)) as results:
        return list(results) == blocks


def import_late():
    import iniconfig

    return iniconfig.__name__


def here():
    return rpcnet.current_node().name


def wait_for(path):
    print("waiting", file=sys.stderr, flush=True)
    while not os.path.exists(path):
        time.sleep(0.02)
    return here()


def start(**settings):
    global cluster
    cluster = start_workers(Jobs, **{"workers": 1, **settings})
    return states()


def states():
    return {node.name: node.state.value for node in cluster.nodes()}


def on(node, expression):
    return json.loads(cluster.stub(Jobs, node=node).run(expression))


def begin(method, expression, count=1):
    global begun
    begun = [threads.submit(getattr(cluster.stub(Jobs), method), expression) for _ in range(count)]


def finish():
    return sorted(str(each.exception() or json.loads(each.result())) for each in begun)


if __name__ == "__main__":
    threads = ThreadPoolExecutor(16)
    try:
        for line in sys.stdin:
            try:
                answer = {"value": eval(json.loads(line))}
            except Exception as error:
                answer = {"error": f"{type(error).__name__}: {error}"}
            sys.stdout.write(f"ANSWER {json.dumps(answer, default=repr)}\\n")
            sys.stdout.flush()
    except KeyboardInterrupt:
        cluster.close()
        raise
"""


class ScriptError(Exception):
    """An expression has raised an exception in the script."""


def eventually(condition):
    """Return the first true result of a function."""
    until = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < until, "timed out"
        time.sleep(0.05)
    return result


class Script:
    """The running script. ``lines`` has its output so far, from both streams."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process, self.lines, self._answers = process, [], queue.SimpleQueue()
        self.reader = threading.Thread(target=self._read)
        self.reader.start()

    def _read(self) -> None:
        for line in self.process.stdout:
            if line.startswith("ANSWER "):
                self._answers.put(json.loads(line.removeprefix("ANSWER ")))
            else:
                self.lines.append(line.rstrip("\n"))
        self._answers.put({"error": "the script has ended"})

    def send(self, expression: str) -> None:
        print(json.dumps(expression), file=self.process.stdin, flush=True)

    def answer(self):
        answer = self._answers.get(timeout=PATIENCE)
        if "error" in answer:
            raise ScriptError(answer["error"])
        return answer["value"]

    def __call__(self, expression: str):
        self.send(expression)
        return self.answer()

    def on(self, host: str, expression: str):
        return self(f"on({host!r}, {expression!r})")

    def wait_for_line(self, text: str, count: int = 1) -> str:
        return eventually(lambda: [line for line in self.lines if text in line][count - 1 :])[0]

    def end(self) -> int:
        self.process.stdin.close()
        self.reader.join(PATIENCE)
        return self.process.wait(PATIENCE)


@contextlib.contextmanager
def running_script(directory: Path, command=(sys.executable, "script.py"), **variables: str):
    """Write ``script.py`` into a directory, and run it in a process group of its own."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "script.py").write_text(SCRIPT)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    environment = {**os.environ, **variables}
    with subprocess.Popen(command, cwd=directory, env=environment, text=True, process_group=0, **pipes) as process:
        script = Script(process)
        try:
            yield script
        finally:
            process.kill()
            script.reader.join(PATIENCE)
            print(*script.lines, sep="\n")
