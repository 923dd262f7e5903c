"""Wrong arguments, hosts that cannot start, and hosts that send nonsense. No node runs in these tests."""

from __future__ import annotations

import itertools
import os
import select
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import rpcnet
from rpcnet._hosts import client, launcher, session
from rpcnet._hosts.code import Code
from rpcnet._hosts.host import hosts_by_name
from rpcnet._hosts.keeper.copies import pack
from rpcnet._hosts.keeper.frames import FrameError, FrameReader, Kind, encode_frame
from rpcnet._hosts.output import Output
from rpcnet.ext.sync import Host, start_workers

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")


@rpcnet.service
class Idle:
    @rpcnet.rpc
    def nothing(self) -> None: ...


def shell(text):
    return ["sh", "-c", text]


def greeting(version, then="cat >/dev/null"):
    return shell(f"printf '\\nrpcnet-keeper {version}\\n'; {then}")


@pytest.fixture
def little_code(monkeypatch):
    """The program's own modules would be all tests."""
    monkeypatch.setattr(client, "collect_code", lambda *_: Code(pack({"file.py": Path(__file__)}), [], []))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"hosts": "m1"}, "must be a list"),
        ({"hosts": []}, "1 to 256 entries"),
        ({"hosts": [7]}, "must be a str"),
        ({"hosts": [""]}, "must be a str"),
        ({"hosts": ["-oProxyCommand=true"]}, "must be a destination of ssh"),
        ({"hosts": ["ana@-v"]}, "must be a destination of ssh"),
        ({"hosts": ["ssh://-v"]}, "must be a destination of ssh"),
        ({"hosts": ["m1 -p 22"]}, "must be a destination of ssh"),
        ({"hosts": ["`true`"]}, "must be a destination of ssh"),
        ({"hosts": ["localhost"], "include": "data.csv"}, "must be a list of paths"),
        ({"hosts": ["localhost"], "install": "numpy"}, "must be True or False"),
    ],
)
def test_wrong_arguments_are_refused_before_anything_starts(settings, message):
    with pytest.raises(rpcnet.ConfigError, match=message):
        start_workers(Idle, **settings)


@pytest.mark.parametrize(
    "settings",
    [
        {"workers": 0},
        {"python": ""},
        {"directory": 3},
        {"tags": {"a": 1}},
        {"command": "srun"},
        {"command": []},
        {"start_timeout": 0},
        {"setup_timeout": 0},
    ],
)
def test_a_host_names_its_wrong_setting(settings):
    with pytest.raises(rpcnet.ConfigError, match=rf"Host\('m1', {next(iter(settings))}=.*must be"):
        Host("m1", **settings)


def test_a_repeated_name_gets_a_number():
    assert list(hosts_by_name(["m1", Host("m1#2", command=["env"]), Host("m1"), "m2"])) == ["m1", "m1#2", "m1#3", "m2"]


def test_ssh_never_asks_and_gets_no_option_about_host_keys():
    command = launcher.command_of(Host("ana@m1"))
    assert (command[0], command[-3:]) == ("ssh", ["--", "ana@m1", "sh"])
    assert "-oBatchMode=yes" in command
    assert not any("host" in word.lower() for word in command)


@pytest.mark.slow
def test_if_no_host_starts_the_error_names_each_with_its_cause_and_remedy(tmp_path, little_code):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "bare"], check=True)
    (tmp_path / "old" / "rpcnet").mkdir(parents=True)
    (tmp_path / "old" / "rpcnet" / "__init__.py").touch()
    (tmp_path / "old" / "rpcnet" / "_version.py").write_text("__version__ = '0.1.0'")
    (temporary := tmp_path / "temporary").mkdir()
    bare, hidden = tmp_path / "bare" / "bin" / "python", tmp_path / "it's $(touch injected)"
    # Python would leave truncated bytecode behind.
    full_disk = f"ulimit -f 1; PYTHONDONTWRITEBYTECODE=1 TMPDIR={temporary} exec sh"
    cases = {
        Host("a", command=["./no-such-program"]): "a needs ./no-such-program, .*check Host.command",
        Host(
            "b", command=shell("echo no pod >&2; exit 3")
        ): "b has not started, .*exit code 3; check that .*\n +no pod",
        Host("c", command=["env"], python=hidden): "c has not .*install Python 3.14.*\n +found no Python as .*injected",
        Host("d", command=["env", "PYTHONPATH="], python=bare): "d has no rpcnet in .*install=True",
        Host("e", command=["env", f"PYTHONPATH={tmp_path / 'old'}"]): "e has another rpcnet .*0.1.0.*install=True",
        Host("f", command=["env"], directory=tmp_path / "no"): "f cannot work in .*No such file.*create it",
        Host("g", command=shell("printf Password:; exec sleep 600"), start_timeout=0.3): "g has not answered .*prompt",
        Host("h", command=greeting("3.8")): "h has Python 3.8, but rpcnet needs 3.14",
        Host("i", command=greeting("3.14", "while echo y; do :; done")): "i has sent stray output, b'y.*login scripts",
        Host("j", command=shell(full_disk)): "j cannot store the code .*set TMPDIR",
    }
    with pytest.raises(rpcnet.NodeCrashed, match="no host has started") as caught:
        start_workers(Idle, hosts=cases)
    for message in cases.values():
        caught.match(f"\n{message}")
    assert (list(temporary.iterdir()), Path("injected").exists()) == ([], False)


@pytest.mark.slow
def test_the_children_of_a_command_get_time_to_end_and_are_then_killed(tmp_path, monkeypatch, little_code):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(session, "_EXIT_TIMEOUT", 2.0)
    os.mkfifo("alive")
    greet, linger = "printf '\\nrpcnet-keeper 3.8\\n'", "sleep 60 & wait; sleep 60"
    stubborn = f"trap 'sleep 0.1; : >warned' TERM; exec 3>alive; {greet}; {linger}"
    with os.fdopen(os.open("alive", os.O_RDONLY | os.O_NONBLOCK), "rb") as alive:
        with pytest.raises(rpcnet.NodeCrashed, match=r"has Python 3\.8"):
            start_workers(Idle, hosts=[Host("a", command=shell(f"({stubborn}) & wait"))])
        assert select.select([alive], [], [], 30)[0], "a child still has the pipe open"
    assert Path("warned").exists()


@given(st.lists(st.tuples(st.sampled_from(Kind), st.binary(max_size=40))), st.lists(st.integers(0, 200)), st.booleans())
def test_frames_survive_any_split_and_text_is_never_a_frame(frames, cuts, has_noise):
    stream, reader = b"".join(encode_frame(*frame) for frame in frames), FrameReader(40)
    edges = [0, *sorted(cuts), None]
    assert [frame for a, b in itertools.pairwise(edges) for frame in reader.feed(stream[a:b])] == frames
    with pytest.raises(FrameError):
        reader.feed("Grüß dich".encode() if has_noise else encode_frame(Kind.STDOUT, bytes(41))[:5])


def test_output_keeps_its_colours_but_cannot_command_the_terminal(capsys):
    output = Output("m1", "stderr")
    for (
        byte
    ) in "\x1b[1;31mred\x1b[0m\t\x1b[2A\x1b[6na\x1b]52;c;eA==\x07b\x1b]0;title\x1b\\c\b\x9b\x1b\x1b[A[2J\n".encode():
        output.write(bytes([byte]))
    assert capsys.readouterr().err == "[m1] \x1b[1;31mred\x1b[0m\tabc[2J\n"


def test_output_is_shown_in_whole_lines_of_limited_length(capsys):
    output = Output("m1", "stderr")
    for piece in (b"a\xc3", b"\xa9\r", b"\n10%\r20%", b"\r\xff\n\nrest"):
        output.write(piece)
    assert capsys.readouterr().err == "[m1] a\xe9\r\n[m1] 10%\r[m1] 20%\r[m1] \ufffd\n[m1] \n"
    output.write(b"x" * 70_000)
    assert capsys.readouterr().err == f"[m1] rest{'x' * 70_000}\n"


def test_output_for_a_file_keeps_its_bytes_and_whole_lines(capsysbinary):
    first, second = Output("m1", "stdout"), Output("m2", "stdout")
    long_row = b"7," * 100_000
    first.write(b"\xff\x1b[2J\r\n" + long_row)
    second.write(b"3,9\n")
    first.write(b"\nrest")
    first.flush()
    assert capsysbinary.readouterr().out == b"\xff\x1b[2J\r\n3,9\n" + long_row + b"\nrest"
    first.write(bytes(17 << 20))
    assert len(capsysbinary.readouterr().out) == 17 << 20


def test_output_for_a_terminal_names_its_host(capsys, monkeypatch):
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    Output("m1", "stdout").write(b"a\x1b[2J\n")
    assert capsys.readouterr().out == "[m1] a\n"
