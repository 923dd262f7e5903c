"""Middleware may authenticate callers, so it is never dropped silently."""

import pytest

import rpcnet
from rpcnet._net.variables import ReadVariables, refuse_misspelt_access
from rpcnet.cli.app import app


@pytest.fixture
def complaints(tmp_path, monkeypatch, capsys):
    def run(*words):
        with pytest.raises(SystemExit) as ending:
            app.main(["run", "shop:Shop", f"--config={tmp_path / 'node.toml'}", *words])
        complaint = capsys.readouterr().err
        assert ending.value.code == (2 if complaint else 0)
        return complaint

    (tmp_path / "node.toml").write_text('middleware = "shop:authenticate"')
    monkeypatch.setattr("rpcnet.cli.run.run_until_signal", lambda *_: None)
    return run


@pytest.mark.parametrize("option", ["--middleware", "--client-middleware"])
def test_an_empty_name_is_an_error(complaints, option):
    assert f"{option}: a name is empty" in complaints(f"{option}=")


def test_overridden_middleware_is_an_error(complaints, monkeypatch):
    assert complaints() == complaints("--middleware=shop:trace,shop:authenticate") == ""
    assert "shop:authenticate would not run, because --middleware replaces" in complaints("--middleware=shop:trace")
    monkeypatch.setenv("RPCNET_MIDDLEWARE", "shop:limit")
    assert "shop:authenticate would not run, because RPCNET_MIDDLEWARE replaces" in complaints()
    assert "shop:limit would not run" in complaints("--middleware=shop:authenticate")


@pytest.mark.parametrize(
    ("table", "setting"),
    [("tags", "middleware"), ("tags", "admins"), ("tags", "cert"), ("arguments", "client-middleware")],
)
def test_a_check_that_is_appended_to_another_table_is_an_error(complaints, tmp_path, table, setting):
    (tmp_path / "node.toml").write_text(f'[{table}]\n{setting} = "x"')
    assert f"line 2: the setting {setting} has no effect" in complaints()
    (tmp_path / "node.toml").write_text(f'[{table}]\n"{setting}" = "x"')
    assert complaints() == ""


@pytest.mark.parametrize(
    "name", ["RPCNET_MIDDLEWARE", "RPCNET_CLIENT_MIDDLEWARE", "RPCNET_GATEWAY_TOKEN", "RPCNET_CERT"]
)
def test_a_check_that_is_set_too_late_is_an_error(name, monkeypatch):
    watched = ReadVariables([name])
    monkeypatch.setenv(name, "shop:authenticate")
    with pytest.raises(rpcnet.ConfigError, match=f"{name} has no effect.*dotenv run"):
        watched.report_changes(warns=False)


def test_late_middleware_that_runs_anyway_is_accepted(monkeypatch):
    watched = ReadVariables(["RPCNET_MIDDLEWARE"])
    monkeypatch.setenv("RPCNET_MIDDLEWARE", "shop:authenticate")
    watched.report_changes(["shop:trace", "shop:authenticate"])
    with pytest.raises(rpcnet.ConfigError):
        watched.report_changes(["shop:trace"], ["shop:authenticate"])


def test_a_misspelt_check_is_an_error_for_the_command_that_lacks_it(monkeypatch):
    used = ["RPCNET_GATEWAY_TOKEN"]
    monkeypatch.setenv("RPCNET_GATEWAY_URL", "x")
    monkeypatch.setenv("RPCNET_MIDLEWARE", "x")
    refuse_misspelt_access(used)
    monkeypatch.setenv("RPCNET_GATEWAY_TOKNE", "x")
    with pytest.raises(rpcnet.ConfigError, match="rename it to RPCNET_GATEWAY_TOKEN"):
        refuse_misspelt_access(used)
    monkeypatch.setenv("RPCNET_GATEWAY_TOKEN", "x")
    refuse_misspelt_access(used)
