"""The commands below "Move to a cluster" in docs/job-farm.md, as they are written, on three hosts."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from _lab import hosts, why_not

PAGE = (Path(__file__).parents[2] / "docs" / "job-farm.md").read_text("utf-8").replace("10.0.0.", "10.77.0.")
PATIENCE = 120


def test_the_guide_moves_a_script_to_two_machines_and_deploys_an_edit(tmp_path):
    pytest.importorskip("numpy")
    if reason := why_not():
        pytest.skip(reason)
    section = PAGE.partition("## Move to a cluster")[2].partition("\n## ")[0]
    secret, nodes, script, reload = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    text = re.search(r"# sweep\.py\n(.*?)```", PAGE, re.DOTALL)[1]
    text = text.replace("start_workers(Search)", re.search(r"`(connect_cluster\(.*?)`", section)[1])
    text = text.replace("start_workers", "connect_cluster")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RPCNET_")}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment["PYTHONPYCACHEPREFIX"] = str(tmp_path / "bytecode")  # or each command would compile rpcnet
    environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), environment["PATH"]))

    def start(host, commands):
        words, pipe = [*host.prefix, "sh", "-ec", commands], subprocess.PIPE
        return subprocess.Popen(
            words, cwd=tmp_path / host.ip, env=environment, stdout=pipe, stderr=subprocess.STDOUT, text=True
        )

    def run(host, commands):
        with start(host, commands) as process:
            output = process.communicate(timeout=PATIENCE)[0]
        assert process.returncode == 0, output
        return output

    def copy(text, *to):
        for host in to:
            (tmp_path / host.ip).mkdir(exist_ok=True)
            (tmp_path / host.ip / "sweep.py").write_text(text, "utf-8")

    with hosts(3) as (*machines, laptop), ExitStack() as stack:
        copy(text, *machines, laptop)
        export = run(laptop, secret)
        for host, line in zip(machines, nodes.replace("\\\n", "").splitlines(), strict=True):
            node = stack.enter_context(start(host, f"{export}exec {line}"))
            stack.callback(node.terminate)
            assert any(line.startswith("ready") for line in node.stdout)
        output = run(laptop, export + script)
        assert (output.count("alive"), output.splitlines()[-1], "different" in output) == (2, "[0.9, 3.5, 4.5]", False)

        copy(text.replace(".mean()", ".mean() * 10"), *machines, laptop)
        assert "Of sweep.py, there is one version" in run(laptop, export + script)
        for host in machines:
            run(host, export + reload)
        output = run(laptop, export + script)
        assert (output.splitlines()[-1], "different" in output) == ("[9.0, 35.0, 45.0]", False)
