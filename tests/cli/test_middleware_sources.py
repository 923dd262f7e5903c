"""Middleware may authenticate callers, so it is never dropped silently."""

import pytest
import typer

from rpcnet.cli.app import app

GROUP = typer.main.get_command(app)


@pytest.fixture
def complaints(tmp_path, monkeypatch, capsys):
    def run(*words):
        with pytest.raises(SystemExit):
            GROUP.main(["run", "shop:Shop", f"--config={tmp_path / 'node.toml'}", *words])
        return capsys.readouterr().err

    (tmp_path / "node.toml").write_text('middleware = "shop:authenticate"')
    monkeypatch.setattr("rpcnet.cli.run.run_until_signal", lambda *_: None)
    return run


@pytest.mark.parametrize("option", ["--middleware", "--client-middleware"])
def test_an_empty_name_is_an_error(complaints, option):
    assert f"{option}: a name is empty" in complaints(f"{option}=")


def test_overridden_middleware_is_named(complaints, monkeypatch):
    assert complaints() == complaints("--middleware=shop:trace,shop:authenticate") == ""
    assert "shop:authenticate has no effect, because --middleware replaces" in complaints("--middleware=shop:trace")
    monkeypatch.setenv("RPCNET_MIDDLEWARE", "shop:limit")
    assert "shop:authenticate has no effect, because RPCNET_MIDDLEWARE replaces" in complaints()
    assert "shop:limit has no effect" in complaints("--middleware=shop:authenticate")
