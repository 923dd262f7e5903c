"""Each option, variable and key of a file takes effect, or is named in a warning or an error.

The cases come from the commands themselves. A command runs with and without a setting, up to the point where its work
would begin, and what it hands over there must differ. A new option needs a value in ``VALUES``, unless it is a flag or
a number.
"""

import base64
import contextlib
import functools
import json
import logging
import math
import os
import pkgutil
import re
import sys
import time
from pathlib import Path
from random import Random

import attrs
import pytest
import trio
from _called import Printing
from click.testing import CliRunner

import rpcnet
from _pki import Files, root
from rpcnet._net import variables
from rpcnet._net.security.identity import files_of
from rpcnet._net.variables import ALIASES, OF_EVERY_PROCESS, VARIABLES
from rpcnet._simulator.membership.scenarios import SCENARIOS
from rpcnet._util.hidden import Hidden
from rpcnet.cli import _settings
from rpcnet.cli._arguments import ArgumentSource
from rpcnet.cli._asking import Question
from rpcnet.cli._lines import Output
from rpcnet.cli._quick_ping import quick_ping
from rpcnet.cli.app import app
from rpcnet.testing import local_cluster, run

pytestmark = pytest.mark.medium

SECRET = Random(0).randbytes(20).hex()


def commands_in(group, path=""):
    for name, command in group.commands.items():
        yield from commands_in(command, f"{name} ") if hasattr(command, "commands") else [(path + name, command)]


COMMANDS = dict(commands_in(app))
ADDRESS = "127.0.0.1:9"
VALUES = {
    **dict.fromkeys(["bind", "advertise", "seed", "seeds", "node"], ADDRESS),
    **dict.fromkeys(["sim run --seed", "sim all --seed", "sim run --seeds", "sim all --seeds"], "7"),
    **dict.fromkeys(["tag", "tags", "where", "metadata"], "zone=eu"),
    **dict.fromkeys(["name", "service", "kind", "allow_host", "forward_header", "expose", "dir"], "till"),
    **dict.fromkeys(["gateway_token", "dashboard_token"], "t" * 20),
    **dict.fromkeys(["middleware", "client_middleware"], f"{__name__}:passing"),
    **dict.fromkeys(["propagate_metadata", "log_metadata", "token_header"], "till"),
    "access_log": "true",
    "tracebacks": "true",
    "exit_on_new_address": "true",
    "cluster": "prod",
    "store": "state.db",
    "prefer_zone": "eu",
    "ca": "ca.pem",
    "cert": "cert.pem",
    "key": "key.pem",
    "gossip_keys": "gossip.keys",
    "tls_cert": "cert.pem",
    "tls_key": "key.pem",
    "plot": "a.svg",
    "svg": "a.svg",
    "output": "out",
    "input": ".",
    "config": "node.toml",
    "profile": "wan",
    "log_level": "error",
    "max_memory": "1G",
    "metrics": "127.0.0.1:0",
    "allow_origin": "https://shop.test",
    "json_style": "fastapi",
    "data": '{"fail": true}',
    "loss": "0.25",
    "max_bytes_per_second": "70000",
    "call --input": "ca.pem",
}
ARGUMENTS = {
    "run": f"{__name__}:Printing",
    "gateway": "--expose Printing",
    "call": "Printing.count upto=1",
    "cert issue": "till",
    "cert show": "ca.pem",
    "sim run": SCENARIOS[0].name,
    "sim replay": "trace.jsonl",
    "tags set": "a=b",
    "join": ADDRESS,
    **dict.fromkeys(["rtt", "event", "query", "tags remove"], "name"),
    **dict.fromkeys(["keys use", "keys remove"], "1"),
}
SERVING = ["run", "agent", "gateway", "relay", "dashboard"]
AFTER_THE_WORK = {"ping --ready", "leave --wait", "monitor --count", "demo --json", "sim run --json", "sim all --json"}
AFTER_THE_WORK |= {"members --all", "relay --metrics"}
"""These only act once the work has begun, and are tested with their commands."""
CERTIFICATES = {"ca", "cert", "key"}
NEEDS = {
    **{name: CERTIFICATES - {name} for name in (*CERTIFICATES, "gossip_keys")},
    **{name: {"workers"} for name in ("kill_after", "max_calls", "max_memory")},
    "max_calls_jitter": {"workers", "max_calls"},
    "tls_cert": {"tls_key"},
    "tls_key": {"tls_cert"},
}
"""The options without which another one is an error."""
WORK = [
    *("rpcnet.cli.run.serve", "rpcnet.cli.agent.serve", "rpcnet.cli.run._run_and_reload", "rpcnet.cli.demo._run"),
    *("rpcnet.ext.gateway._server.GatewayServer.run", "rpcnet._assembly.relay.open_relay", "rpcnet.cli.sim.run_all"),
    *("rpcnet.cli.bench._measure", "rpcnet.cli.top.watch_live", "rpcnet.cli.members.watch_live"),
    *("rpcnet.cli.cert._write", "rpcnet.cli.gateway._serve_as_parent"),
]
PREPARATIONS = [
    *("rpcnet.ext.gateway.Gateway.__init__", "rpcnet.ext.gateway._server.GatewayServer.__init__"),
    *("rpcnet.cli.gateway._metrics", "rpcnet.cli.dashboard.dashboard_task"),
    *("rpcnet.cli.cert.issue_authority", "rpcnet.cli.cert.issue_leaf"),
]


async def passing(call, proceed):
    return await proceed()


def describe(value):
    """Return what tells the values of settings apart, and is the same in every run."""
    match value:
        case rpcnet.Node() | rpcnet.Server():
            names = ("_given_name", "_bind", "_advertise", "_seeds", "tags", "config", "_security", "pools")
            store = value._assembly._store_setting or os.environ.get("RPCNET_STORE")  # It is read at the start.
            layers = [value._assembly.table._middleware, getattr(value._assembly, "client_middleware", ())]
            cluster = (value._assembly._security or rpcnet.Security.default()).cluster
            has_services = bool(value._assembly._services or value._assembly.pools)  # An agent opens no store.
            settings = [getattr(value._assembly, name, None) for name in names]
            value = [logging.root.level, layers, cluster, has_services and store, *settings]
        case rpcnet.ProcessPool():
            value = vars(value)
        case rpcnet.Security():
            value = [value.cluster, files_of(value)]
        case functools.partial():
            value = [value.args, value.keywords]
        case Hidden():
            value = value.reveal()
        case Output():
            value = value._as_json
        case float() if value > 1e9:  # a date
            value = round((value - time.time()) / 86400)
    if isinstance(value, dict):
        return [(key, isinstance(key, Path) or describe(each)) for key, each in value.items()]  # new files are random
    if isinstance(value, (list, tuple)):
        return [describe(each) for each in value]
    return "" if callable(value) or isinstance(value, bytes) else re.sub(r"0x\w+|2\.5\.4\.5=\w+", "", repr(value))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    async def scenario(cluster):
        await cluster.start(1)
        await trio.sleep(8)
        await cluster.start(1)

    folder, authority = tmp_path_factory.mktemp("settings"), root()
    Files(folder).write(ca=authority.pem, leaf=authority.leaf("a"), keys=base64.b64encode(bytes(range(32))).decode())
    (folder / "node.toml").write_text("join = 'background'")
    run(scenario, trace_messages=True).save(folder / "trace.jsonl")
    assert CliRunner().invoke(app, ["cert", "init", "--dir", str(folder / "pki")]).exit_code == 0
    return folder


@pytest.fixture(scope="module")
def address():
    with local_cluster(1, services=lambda _: [Printing()], security=rpcnet.Security.shared_secret(SECRET)) as cluster:
        yield cluster.addresses[0]


@pytest.fixture
def observe(folder, address, monkeypatch, capfd):
    """Return a function that runs a command, and returns what it has handed over, and its standard error."""
    seen = []

    def spy(function, *, stops):
        def call(*args, **kwargs):
            seen.append(describe([args, kwargs]))
            if stops:
                raise rpcnet.ConfigError("stopped")
            result = function(*args, **kwargs)
            seen.append(callable(result) and describe(result))
            return result

        return call

    async def record(call, call_next):
        seen.append(describe([call.method, dict(call.arguments), call.metadata]))
        if call.method.startswith(("rpcnet.Admin", "Printing")):
            raise rpcnet.Aborted("stopped")
        return await call_next()

    def connecting(connect):
        def call(target, *, security, config=None):
            seen.append(describe([target, security, config, trio.current_effective_deadline() < math.inf]))
            if target != address or security is not None:
                raise rpcnet.ConfigError("stopped")
            return connect(target, middleware=[record])

        return call

    def observe(command, *words, **environment):
        seen.clear()
        level = logging.root.level
        with monkeypatch.context() as patch, pytest.raises(SystemExit):  # noqa: PT012
            patch.setattr(os, "environ", {**os.environ, "RPCNET_SECRET": SECRET, **environment})
            app.main([*command.split(), *ARGUMENTS.get(command, "").split(), *words])
        logging.root.setLevel(level)
        said, complained = capfd.readouterr()
        assert not re.search("Traceback|is a bug", complained), complained
        return [*seen, re.sub(r"[\d.]+", "0", said), complained.startswith("{")], complained

    for name in (*WORK, *PREPARATIONS):
        monkeypatch.setattr(name, spy(pkgutil.resolve_name(name), stops=name in WORK))
    for name in ("connect", "connect_cluster"):
        monkeypatch.setattr(rpcnet, name, connecting(getattr(rpcnet, name)))
    monkeypatch.setattr("rpcnet.cli.top.in_background", lambda _: contextlib.nullcontext())  # it races with the work
    monkeypatch.setattr("rpcnet.cli._node_options.is_taken", lambda _: False)
    monkeypatch.setattr(variables, "_told", set())
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.chdir(folder)
    return observe


def name_of(setting):
    return setting.removeprefix("RPCNET_").lstrip("-").replace("-", "_").lower()


def value_of(setting):
    return VALUES.get(name_of(setting), "7")


def variables_of(option):
    return [option.envvar] if isinstance(option.envvar, str) else option.envvar or []


def options_of(command):
    found = [each for each in COMMANDS[command].params if each.param_type_name == "option" and not each.hidden]
    return [each for each in found if f"{command} {each.opts[0]}" not in AFTER_THE_WORK]


def in_file(text):
    Path("case.toml").write_text(text, "utf-8")
    return "--config=case.toml"


def key_for(option):
    value = {"seeds": f'["{ADDRESS}"]', "tags": '{zone = "eu"}'}.get(option.name, json.dumps(value_of(option.name)))
    return in_file(f"{option.name} = {value}")


def ways_to_set(command, option):
    """Yield the name of the setting, the words and the environment, for the option, its variables and its key."""
    flag = option.opts[0]
    value = VALUES.get(f"{command} {flag}", value_of(flag))
    yield flag, [flag] if option.is_flag else [flag, value], {}
    for variable in variables_of(option):
        yield variable, [], {variable: value}
    if command in ("run", "agent") and option.name in _settings._KNOWN:
        yield f"{option.name} in case.toml", [key_for(option)], {}


@pytest.mark.release
@pytest.mark.parametrize("command", COMMANDS)
def test_every_option_takes_effect_also_as_a_variable_and_as_a_key(observe, address, command):
    is_asking = any(option.name == "node" for option in options_of(command))
    without = functools.cache(lambda *words: observe(command, *words)[0])
    for option in options_of(command):
        base = [f"--{name.replace('_', '-')}={value_of(name)}" for name in NEEDS.get(option.name, ())]
        if is_asking and option.name not in attrs.fields_dict(Question):
            base.append(f"--node={address}")
        elif is_asking and option.name == "seeds":
            base.append("--node=till")
        for setting, words, environment in ways_to_set(command, option):
            seen, complained = observe(command, *base, *words, **environment)
            assert "Invalid value" not in complained
            assert seen != without(*base), setting
    for words in [(), (f"--node={address}",)][: 1 + is_asking]:
        assert observe(command, *words)[0] == without(*words), "so any difference could be by chance"


@pytest.mark.slow
@pytest.mark.parametrize("command", SERVING)
def test_a_serving_command_uses_or_names_every_variable(observe, command):
    own = {variable for option in options_of(command) for variable in variables_of(option)}
    for_probes = {"RPCNET_NODE"} if command in ("run", "agent") else set()
    without, complained = observe(command)
    assert "no effect" not in complained
    for variable in sorted({*VARIABLES, *ALIASES, "RPCNET_COLOUR"} - own - for_probes - {*OF_EVERY_PROCESS}):
        seen, complained = observe(command, **{variable: value_of(variable)})
        assert (seen != without) != (variable in complained), variable


def keys_of_config(config=None, prefix=""):
    """Yield each field of ``NodeConfig`` and of its parts, with a valid value that is not its default."""
    others = {"join": '"background"', "admins": "[]", "strategy": '"none"', "congestion_control": '"bbr"'}
    others |= {"zone_tag": '"rack"', "method_limits": '{"Printing.count" = 1}', "queue_timeout": 9, "stable_after": 60}
    others |= {"prefer_zone": '"eu"', "deadlock_timeout": 9}
    others |= dict.fromkeys(["propagate_metadata", "log_metadata"], '["till"]')
    for name, value in attrs.asdict(config or rpcnet.NodeConfig(), recurse=False).items():
        if name in others:
            yield prefix + name, others[name]
        elif attrs.has(type(value)):
            yield from keys_of_config(value, f"{name}.")
        else:
            yield prefix + name, json.dumps({bool: not value, int: value + 1, float: value * 1.01}[type(value)])


def own_node():
    return rpcnet.Node(services=[Printing()])


def own_server():
    return rpcnet.Server(services=[Printing()])


def reading_node():
    files = {name: VALUES[name] for name in (*CERTIFICATES, "gossip_keys")}
    config = attrs.evolve(rpcnet.NodeConfig.wan(), drain_timeout=7, join="background")
    places = {"bind": ADDRESS, "advertise": ADDRESS, "seeds": [ADDRESS], "tags": {"zone": "eu", "role": "shop"}}
    return rpcnet.Node("till", security=rpcnet.Security.files(**files), config=config, **places)


def node_with(secret: str):
    logging.root.setLevel(logging.CRITICAL)
    return rpcnet.Node(security=rpcnet.Security.shared_secret(secret))


@pytest.mark.slow
def test_every_field_of_the_config_takes_effect_or_is_named(observe):
    without = observe("run")[0]
    for key, value in keys_of_config():
        seen, complained = observe("run", in_file(f"{key} = {value}"))
        assert (seen != without, complained) == (True, "rpcnet: stopped\n"), key
        report = f"{key} in case.toml: " if key == "admins" else f"{key} in case.toml has no effect"  # an error
        assert report in observe(f"run {__name__}:own_node", "--config=case.toml")[1]


@pytest.mark.slow
@pytest.mark.parametrize("application", ["own_node", "own_server"])
def test_with_a_server_of_the_application_every_setting_takes_effect_or_is_named(observe, application):
    command = f"run {__name__}:{application}"
    without, complained = observe(command)
    assert complained == "rpcnet: stopped\n"
    for option in options_of("run"):
        for setting, words, environment in ways_to_set("run", option):
            seen, complained = observe(command, *words, **environment)
            is_named = ("join in node.toml" if option.name == "file" else setting) in complained
            assert is_named != ("stopped" in complained and seen != without), setting


def test_an_application_that_has_the_values_gets_no_warning(observe):
    options = [option for option in options_of("agent") if option.envvar]
    environment = {variables_of(option)[0]: value_of(option.opts[0]) for option in options}
    assert observe(f"run {__name__}:reading_node", **environment, RPCNET_SECRET="")[1] == "rpcnet: stopped\n"
    assert observe(f"run {__name__}:node_with secret={SECRET}")[1] == "rpcnet: stopped\n"


FILES = {f"RPCNET_{name.upper()}": VALUES[name] for name in CERTIFICATES}


@pytest.mark.parametrize(
    ("command", "words", "environment", "message"),
    [
        *((command, "", FILES, "RPCNET_SECRET has no effect") for command in (*SERVING, "members")),
        (f"run {__name__}:reading_node", "", {}, "RPCNET_SECRET has no effect"),
        (f"run {__name__}:node_with", f"secret={SECRET[::-1]}", {}, "RPCNET_SECRET has no effect"),
        (f"run {__name__}:node_with", f"secret={SECRET} --log-level=info", {}, "--log-level has no effect"),
        ("gateway", "--allow-host=shop", {"RPCNET_GATEWAY_TOKEN": "t" * 20}, "--allow-host has no effect"),
        ("members", f"--seed={ADDRESS}", {"RPCNET_NODE": ADDRESS}, "--seed has no effect, because RPCNET_NODE"),
        ("leave", f"--seed={ADDRESS}", {}, "--seed has no effect"),
        ("ping", f"{ADDRESS} --node=till", {}, "--node has no effect"),
        ("cert issue", "--days=9999", {}, "--days 9999: the certificates expire earlier"),
    ],
)
def test_a_setting_that_another_one_defeats_is_named(observe, command, words, environment, message):
    assert message in observe(command, *words.split(), **environment)[1]


def test_an_option_overrides_the_variable_of_the_image_without_a_warning(observe):
    assert observe("gateway", f"--bind={ADDRESS}", RPCNET_BIND="0.0.0.0:7946")[1] == "rpcnet: stopped\n"


def test_the_quick_health_check_names_an_unknown_variable(address, monkeypatch, capsys):
    monkeypatch.setattr(variables, "_told", set())
    monkeypatch.setenv("RPCNET_SECRET", SECRET)
    monkeypatch.setenv("RPCNET_NOED", "x")
    quick_ping([address])
    assert "did you mean RPCNET_NODE?" in capsys.readouterr().err


def test_the_tables_of_a_file_from_a_pipe_take_effect(observe):
    reader, writer = os.pipe()
    with os.fdopen(reader):
        os.write(writer, b"rpc.lanes = 2")
        os.close(writer)
        assert observe("agent", f"--config=/dev/fd/{reader}") == observe("agent", in_file("rpc.lanes = 2"))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("rpc.lanes = 2\narguments.keep = 1 # a comment", None),
        ("workers = 2\narguments.keep = 1", "the change of rpc.lanes, workers has no effect until a restart"),
        ("rpc.lanes = 2\narguments.keep = 2", "the change of [arguments] has no effect until a restart"),
        ("rpc.lanes =", "the previous settings stay in force"),
    ],
)
def test_a_reload_names_the_changes_that_it_does_not_apply(tmp_path, caplog, text, message):
    file = tmp_path / "node.toml"
    file.write_text("rpc.lanes = 2\narguments.keep = 1")
    source = ArgumentSource(file, [])
    file.write_text(text)
    source.reload([], passes_arguments=False)
    assert message in caplog.text if message else not caplog.text
