"""The commands of the last release still exist, with all their flags and variables."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from test_released_api import RELEASES, ROOT, unpack_release

LISTING = """
import rpcnet
from rpcnet.cli.app import app

def show(path, command):
    print(path)
    for option in command.params:
        variables = [option.envvar] if isinstance(option.envvar, str) else option.envvar or []
        for word in [*option.opts, *option.secondary_opts, *variables]:
            if word.startswith(("-", "RPCNET_")):
                print(path, word)
    for name in command.list_commands(None) if hasattr(command, "list_commands") else ():
        show(f"{path} {name}", command.get_command(None, name))

print(rpcnet.__file__)
show("rpcnet", app)
"""


def words_of(source):
    environment = {**os.environ, "PYTHONPATH": str(source)}
    output = subprocess.check_output([sys.executable, "-c", LISTING], cwd=source, env=environment, text=True)
    origin, *words = output.splitlines()
    assert Path(origin).parent.samefile(source / "rpcnet")
    assert "rpcnet agent --seed" in words
    return set(words)


@pytest.mark.slow
def test_no_command_flag_or_variable_of_the_last_release_is_missing(tmp_path):
    unpack_release(RELEASES[-1], tmp_path)
    assert words_of(tmp_path) - words_of(ROOT) == set()
