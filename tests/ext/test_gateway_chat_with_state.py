"""The program at the top of docs/loaded-values.md, as it is written, on two nodes with two worker processes each."""

from __future__ import annotations

import itertools
import json
import os
import re
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest
from _gateway_processes import ENVIRONMENT, client_of, posix, started

import rpcnet
import rpcnet.ext.sync
from _stepping import PATIENCE

PAGE = Path(__file__).parents[2] / "docs" / "loaded-values.md"
PARTS = """
import contextlib, os, pathlib, rpcnet

def note(text):
    with pathlib.Path(__file__).with_name("notes").open("a") as notes:
        notes.write(f"{text} {rpcnet.current_node().name} {os.getpid()}\\n")

class Conversations(dict):
    def of(self, conversation):
        return self.setdefault(conversation, [])

class Model(str):
    def generate(self, turns, text):
        turns.append(text)
        yield from (str(self), str(len(turns)), rpcnet.current_node().name, str(os.getpid()))

@contextlib.contextmanager
def open_model(folder, name):
    model = Model((pathlib.Path(folder) / name).read_text())
    note(f"open {name}")
    yield model
    note(f"close {name}")

def delete_old_transcripts(minutes):
    note(f"tidy {minutes!r}")
"""
"""What the program leaves to the application."""


def until(condition, seconds=PATIENCE):
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def from_python(stub, conversation, model):
    with stub.reply(conversation, model, "hello") as tokens:
        return list(tokens)


def through_gateway(http, conversation, model):
    answer = http.post("/Chat/reply", json={"conversation": conversation, "model": model, "text": "hello"})
    assert answer.status_code == 200, answer.text
    return [json.loads(data) for data in re.findall(r"(?m)^data: (\".*)$", answer.text)]


@pytest.fixture
def chat(tmp_path, monkeypatch):
    """Yield the class, and write the files of the program and of three models."""
    program = PAGE.read_text(encoding="utf-8").split("```py\n")[1].partition("```")[0]
    (tmp_path / "chat.py").write_text(PARTS + program)
    for name in ("small", "medium", "large"):
        (tmp_path / name).write_text(f"weights of {name}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(ENVIRONMENT, "PYTHONPATH", os.pathsep.join([str(tmp_path), ENVIRONMENT.get("PYTHONPATH", "")]))
    yield __import__("chat").Chat
    del sys.modules["chat"]


@posix
@pytest.mark.slow
@pytest.mark.parametrize("waits_for_tidy", [False, pytest.param(True, marks=pytest.mark.release)])
def test_conversations_stay_in_their_process_and_models_are_loaded_on_demand(chat, tmp_path, waits_for_tidy):
    def notes(verb):
        return [line.split()[1:] for line in (tmp_path / "notes").read_text().splitlines() if line.startswith(verb)]

    def node(name, *seeds):
        options = ("--workers", "2", "--name", name, "--bind", "127.0.0.1:0", "--json", *seeds)
        process, first = stack.enter_context(started("run", "chat:Chat", f"folder={tmp_path}", *options))
        lines = map(json.loads, itertools.chain([first], process.stdout))
        return next(line["address"] for line in lines if "address" in line)

    def workers():
        reports = [cluster.stub(rpcnet.Admin, node=name, wait_for_worker=PATIENCE).info() for name in "ab"]
        processes = [process for report in reports for process in report.statistics["processes"]]
        return {str(process["pid"]) for process in processes if process["state"] == "ready"}

    with ExitStack() as stack:
        seed = node("a")
        node("b", "--seed", seed)
        _, line = stack.enter_context(started("gateway", "--seed", seed, "--bind", "127.0.0.1:0", "--expose", "Chat"))
        http = stack.enter_context(client_of(line.split()[0]))
        security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
        cluster = stack.enter_context(rpcnet.ext.sync.connect_cluster([seed], security=security, timeout=PATIENCE))
        stub = cluster.stub(chat)
        until(lambda: len(workers()) == 4 and http.get("/readyz").status_code == 200)

        def is_kept(conversation):
            """A loaded machine can make an owner look stalled, so that a turn goes to the next one."""
            first = from_python(stub, conversation, "small")
            assert first[:2] == ["weights of small", "1"]
            return through_gateway(http, conversation, "small") == [first[0], "2", *first[2:]]

        assert sum(map(is_kept, map(str, range(24)))) >= 20
        loads = notes("open")
        assert len(loads) == len({pid for _, _, pid in loads}) >= 3
        assert {name for _, name, _ in loads} == {"a", "b"}

        for name in ("medium", "large"):
            assert through_gateway(http, "0", name)[0] == f"weights of {name}"
        until(lambda: [from_python(stub, "0", name) for name in ("small", "medium", "large")] and notes("close"))

        pid = from_python(stub, "killed", "small")[3]
        os.kill(int(pid), signal.SIGKILL)
        until(lambda: len(workers() - {pid}) == 4)
        assert through_gateway(http, "killed", "small")[:2] == ["weights of small", "1"]

        assert http.post("/Chat/tidy", json={}).status_code == 404
        assert "tidy" not in http.get("/openapi.json").text
        if waits_for_tidy:
            until(lambda: notes("tidy"), 60 + PATIENCE)
            assert {(minutes, name) for minutes, name, _ in notes("tidy")} == {("30", "a")}
    opened, closed = (sorted(each for each in notes(verb) if each[2] != pid) for verb in ("open", "close"))
    assert opened == closed
