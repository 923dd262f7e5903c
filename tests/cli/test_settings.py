"""Settings of a node from a file and from the environment, beside its options."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import click
import pytest
from click.testing import CliRunner

import rpcnet
from rpcnet._net import variables
from rpcnet.cli._node_options import NodeOptions, running_node
from rpcnet.cli._options import split_seeds, split_tags, tidy_environment
from rpcnet.cli._parameters import argument, command
from rpcnet.cli._settings import configured, keys_in, read_file
from rpcnet.cli.app import app

pytestmark = pytest.mark.quick

FILE = """
name = "till"
seeds = ["h:1", "h:2"]
drain_timeout = 30
profile = "wan"
admins = ["*"]

[tags]
zone = "eu"
rack = 7

[detector]
pause_tolerance = 12.0

[partition.strategy.StaticQuorum]
n = 3
"""


@pytest.fixture(autouse=True)
def told_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variables, "_told", set())


def told(path: Path | None, *arguments: str) -> tuple[NodeOptions, rpcnet.NodeConfig]:
    """Return the settings that a command reads from its arguments."""
    learnt: list[tuple[NodeOptions, rpcnet.NodeConfig]] = []

    @running_node
    def learn(options: NodeOptions) -> None:
        learnt.append((options, options.config()))

    tidy_environment()
    result = CliRunner().invoke(
        command(learn, "learn"), [*([] if path is None else ["--config", str(path)]), *arguments]
    )
    assert result.exit_code == 0, result.output
    return learnt[0]


@pytest.mark.parametrize("number", ["1e3", "1000.0", "1_000", "0x3E8", "+1E+3"])
def test_a_whole_number_may_have_any_form_of_toml(tmp_path: Path, number: str) -> None:
    path = tmp_path / "node.toml"
    path.write_text(f"[rpc]\nmax_threads = {number}\n[partition.strategy.StaticQuorum]\nn = {number}")
    config = configured(rpcnet.NodeConfig(), path)
    assert (repr(config.rpc.max_threads), config.partition.strategy) == ("1000", rpcnet.StaticQuorum(1000))

    counts = {"workers": "2e0", "max_calls": number, "max_calls_jitter": number, "cluster": "2.0"}
    path.write_text("\n".join(f"{name} = {value}" for name, value in counts.items()))
    context = click.Context(app.get_command(click.Context(app), "run"))
    read_file(context, context.command.params[0], path)
    assert [context.default_map[name] for name in counts] == ["2", "1000", "1000", "2.0"]


@pytest.mark.parametrize("start", [b"", b"\xef\xbb\xbf"])
def test_a_file_in_a_legacy_encoding_is_refused_with_the_line_and_the_remedy(tmp_path: Path, start: bytes) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(start + "name = 'till'\r\n# café\r\n".encode("cp1252"))
    with pytest.raises(rpcnet.ConfigError, match=r"node.toml: line 2: is not valid UTF-8; save the file as UTF-8$"):
        keys_in(path)


def test_options_and_environment_override_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "node.toml"
    path.write_text(FILE)
    options, config = told(path)
    assert (options.name, options.seeds, options.tags) == ("till", ["h:1", "h:2"], ["zone=eu", "rack=7"])
    assert (config.drain_timeout, config.admins, config.detector.pause_tolerance) == (30.0, ("*",), 12.0)
    assert config.partition.strategy == rpcnet.StaticQuorum(3)
    assert config.gossip == rpcnet.NodeConfig.wan().gossip

    monkeypatch.setenv("RPCNET_NAME", "office")
    options, config = told(path, "--drain-timeout", "2", "--tag", "x=y", "--profile", "lan")
    assert (options.name, options.tags, config.drain_timeout) == ("office", ["x=y"], 2.0)
    assert config.gossip == rpcnet.NodeConfig.lan().gossip


@pytest.mark.medium
@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("name = ", "is not valid TOML: Invalid value (at end of document)"),
        ("name = till", '(at line 1, column 8); text needs quotes around it, as in name = "till"'),
        ("\nshade = 1", "line 2: 'shade' is not a setting; the settings are: name, bind, "),
        ("seed = []", "line 1: 'seed' is not a setting; did you mean 'seeds'?"),
        ("name = 'a'\nNAME = 'b'", "name is set twice"),
        ("name = ['a']", "line 1: name must be one value: text in quotes, or a number"),
        ("# bind\nbind = 7946", "line 2: bind: address '7946': has no port; write 'host:port'"),
        ("profile = 'moon'", "line 1: profile = 'moon': 'moon' is not one of 'local', 'lan', 'wan'"),
        ("drain_timeout = 'soon'", "line 1: drain_timeout = 'soon': "),
        ("[tags]\na = []", "line 2: a must be one value"),
        ("[tags]\n'a=b' = 1", "line 1: the tag 'a=b' must not have = in its name"),
        ("seeds = ['h']", "line 1: seeds: address 'h': has no port"),
        ("tags = 1", "tags must be a table"),
        ('seeds = "h:1"', "seeds must be an array"),
        ("[detector]\nspeed = 1", "line 2: [detector] has no setting 'speed'; the settings are: probe_interval, "),
        ("[gossip]\n[detector]\nprobe-interval = 99", "line 3: DetectorConfig.probe_interval = 99: must be"),
        ('[partition]\nstrategy = "hope"', "line 2: strategy = 'hope': must be none, KeepMajority"),
        ('[partition]\nstrategy = ["KeepMajority"]', "line 2: strategy = "),
        ("[partition]\nstrategy = {KeepMajority = {}, KeepOldest = {}}", "line 2: strategy = "),
        ("[partition.strategy.StaticQuorum]\nm = 3", "strategy StaticQuorum: "),
        ("[rpc]\nmax_threads = 2.5", "line 2: RpcConfig.max_threads = 2.5: must be a whole number"),
        ("join_timeout = -1", "NodeConfig.join_timeout = -1: must be"),
    ],
)
def test_errors_in_a_file_are_one_line_with_its_name(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "node.toml"
    path.write_text(text)
    failed = CliRunner().invoke(app, ["agent", "--config", str(path), "--bind", "127.0.0.1:0"])
    assert (failed.exit_code, failed.stderr.count("\n")) == (2, 1), failed.stderr
    assert failed.stderr.startswith(f"rpcnet: {path}: ")
    assert words in failed.stderr
    assert CliRunner().invoke(app, ["agent", "--config", str(tmp_path / "none")]).exit_code == 2


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_may_be_saved_by_any_editor(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(FILE.replace("\n", "\r\n").encode(encoding))
    options, config = told(path)
    assert (options.name, options.tags, config.detector.pause_tolerance) == ("till", ["zone=eu", "rack=7"], 12.0)


def test_names_of_settings_may_have_dashes_and_capitals(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        'Name = "till"\ndrain-timeout = "2.5"\nPROFILE = "WAN"\n[Tags]\nZone = "EU"\n[DETECTOR]\nPause-Tolerance = 9'
    )
    options, config = told(path)
    assert (options.name, options.tags, config.drain_timeout) == ("till", ["Zone=EU"], 2.5)
    assert (config.detector.pause_tolerance, config.gossip) == (9, rpcnet.NodeConfig.wan().gossip)


@pytest.mark.parametrize(
    ("table", "line", "place"),
    [
        ("tags", 'log_level = "debug"', "above the first table"),
        (" Tags.topology ", "  Access-Log=true", "above the first table"),
        ("tags", "rpc.max_threads = 1", "above the first table"),
        ("tags", "max_threads = 1", "below [rpc]"),
        ("tags", '"name" = "a tag"\n[rpc]\nmax_threads = 1', None),
        ("arguments", "tracebacks = false", "above the first table"),
        ("arguments", "workers = 2", None),
    ],
)
def test_a_setting_at_the_end_of_the_file_is_reported(tmp_path, table, line, place):
    path = tmp_path / "node.toml"
    path.write_text(f'name = "till"\n[{table}]  # of the node\nzone = "eu"\n{line}\n', newline="\r\n")

    @running_node
    def learn(options: NodeOptions, application: Annotated[str, argument()] = "") -> None: ...

    warning = CliRunner().invoke(command(learn, "learn"), ["--config", str(path)], catch_exceptions=False).stderr
    assert ("line 4: the setting" in warning and place in warning) if place else not warning


def test_values_of_tags_are_kept_as_written(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_text(
        "[tags]\nspot = true\nversion = 1.50\nrack = 7\nsince = 2026-01-02T03:04:05Z # UTC\nunit = 0x1F\n"
        "of = ' a,b=c '\ntopology.zone = 'eu'\n"
    )
    options, _ = told(path)
    numbers = ["version=1.50", "rack=7", "since=2026-01-02T03:04:05Z", "unit=0x1F"]
    assert options.tags == ["spot=true", *numbers, "of= a,b=c ", "topology.zone=eu"]
    path.write_text("drain_timeout = 0x1E\ntags = { spot = true, rack = 7, version = 1.50 }")
    options, config = told(path)
    assert (options.tags, config.drain_timeout) == (["spot=true", "rack=7", "version=1.50"], 30)


@pytest.mark.parametrize(
    ("value", "tags"),
    [
        ("zone=eu,role=worker", ["zone=eu", "role=worker"]),
        ("zone=eu role=worker", ["zone=eu", "role=worker"]),
        ('"zone=eu, role = worker,"\r', ["zone=eu", "role=worker"]),
        ("zone=\"eu west\",role='a,b=c'", ["zone=eu west", "role=a,b=c"]),
        ("zones=eu,us", ["zones=eu,us"]),
        ("zone=", ["zone="]),
        ("gpu", ["gpu="]),
        ("gpu, spot,zone=eu", ["gpu=", "spot=", "zone=eu"]),
    ],
)
def test_a_variable_may_hold_several_tags(monkeypatch: pytest.MonkeyPatch, value: str, tags: list[str]) -> None:
    for name in ("RPCNET_TAGS", "RPCNET_TAG"):
        monkeypatch.setenv(name, value)
        assert told(None)[0].tags == tags
        monkeypatch.delenv(name)


def test_an_option_may_hold_several_tags_too() -> None:
    options, _ = told(None, "--tag", "zone=eu,role=worker", "--tag", "note=see a=b")
    assert options.tags == ["zone=eu", "role=worker", "note=see a=b"]
    assert split_tags("a=1," * 3) == ["a=1"] * 3


def test_tags_of_a_running_node_have_the_same_syntax(monkeypatch: pytest.MonkeyPatch) -> None:
    changes: list[dict[str, str]] = []
    monkeypatch.setattr("rpcnet.cli.tags._change", lambda _, changed, __: changes.append(changed))
    assert CliRunner().invoke(app, ["tags", "set", "zone=eu,role=worker", "rack=7"]).exit_code == 0
    assert changes == [{"zone": "eu", "role": "worker", "rack": "7"}]


def test_an_invalid_tag_variable_is_rejected_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_TAGS", "role:worker")
    failed = CliRunner().invoke(app, ["agent", "--bind", "127.0.0.1:0"])
    assert (failed.exit_code, failed.stderr) == (2, "rpcnet: RPCNET_TAGS 'role:worker': write KEY=VALUE\n")


def test_quotes_around_variables_are_removed_and_aliases_work(monkeypatch: pytest.MonkeyPatch) -> None:
    values = {
        "RPCNET_NAME": "'till'",
        "RPCNET_SEED": '"h:1", "h:2"',
        "RPCNET_DRAIN_TIMEOUT": '"2.5"\r',
        "RPCNET_PROFILE": "WAN",
    }
    for name, value in values.items():
        monkeypatch.setenv(name, value)
    options, config = told(None)
    assert (options.name, config.drain_timeout, options.profile.value) == ("till", 2.5, "wan")
    assert split_seeds(options.seeds) == ("h:1", "h:2")


def test_a_command_reports_a_variable_that_no_option_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RPCNET_SEEDZ", "h:1")
    failed = CliRunner().invoke(app, ["agent", "--config", "/none"])
    assert failed.stderr.splitlines() == [
        "rpcnet: the environment variable 'RPCNET_SEEDZ' has no effect; did you mean RPCNET_SEEDS?",
        "rpcnet: /none: No such file or directory",
    ]


def test_a_character_that_only_looks_like_a_space_is_named(tmp_path: Path) -> None:
    (tmp_path / "node.toml").write_text('name =\u00a0"till"\n', "utf-8")
    result = CliRunner().invoke(app, ["agent", "--config", str(tmp_path / "node.toml")])
    assert result.stderr.endswith("the character there is U+00A0 NO-BREAK SPACE\n")


def test_a_file_takes_every_option_of_run_by_name(tmp_path: Path) -> None:
    options = {each.name for each in app.commands["run"].params if each.opts[0][0] == "-"}
    refused = set()
    for name in options:
        (tmp_path / "node.toml").write_text(f'{name} = "1"')
        try:
            keys_in(tmp_path / "node.toml")
        except rpcnet.ConfigError:
            refused.add(name)
    assert refused == {"as_json", "reload", "ends_with", "file"}


@pytest.mark.parametrize(
    ("text", "place"), [("max_threads = 4", r"below \[rpc\]"), ('[gossip]\nname = "a"', "above the first table")]
)
def test_a_setting_in_the_wrong_table_is_told_its_place(tmp_path: Path, text: str, place: str) -> None:
    (tmp_path / "node.toml").write_text(text)
    with pytest.raises(rpcnet.ConfigError, match=f"move it {place}"):
        configured(rpcnet.NodeConfig(), tmp_path / "node.toml")
