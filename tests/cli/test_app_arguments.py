"""The arguments that ``rpcnet run module:app name=value`` passes to a class or a function."""

from __future__ import annotations

import dataclasses
import datetime as dt
import enum
import sys
import threading
import uuid
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import pydantic
import pytest
from annotated_types import Gt
from click.testing import CliRunner

import rpcnet
from rpcnet.cli.app import app
from rpcnet.testing import run

if TYPE_CHECKING:
    from sqlite3 import Connection


class Device(enum.Enum):
    CPU = "cpu"
    GPU = "gpu"


@dataclasses.dataclass
class Size:
    width: int
    height: float = 1.0


@rpcnet.service
class Chat:
    def __init__(
        self,
        folder: Path,
        *,
        keep: Annotated[int, Gt(0)] = 30,
        version: str = "",
        price: Decimal | None = None,
        device: Device = Device.CPU,
        sizes: list[Size] | None = None,
        since: dt.date | None = None,
        untyped=None,
        database: Connection | None = None,
        lock: threading.Thread | None = None,
    ):
        self.given = {name: value for name, value in locals().items() if value and name != "self"}

    @rpcnet.rpc
    def kept(self) -> int:
        return self.given["keep"]


async def make(name: str, **limits: int):
    return [Chat(Path(name), untyped=limits)]


def archive(delete=False, version="1.9", wait=5, folder=Path(), device=Device.CPU, names=[], other=None):  # noqa: B006
    return Chat(Path(), untyped=locals())


def train(n=4, jobs="auto", share=1.0, verify=True, names=[], other=None):  # noqa: B006
    return Chat(Path(), untyped=locals())


class Database(pydantic.BaseModel):
    password: pydantic.SecretStr | None = None
    key: pydantic.SecretBytes | None = None
    plain: Annotated[str, pydantic.Field(max_length=5)] = ""
    pin: Annotated[int, pydantic.Field(lt=10)] = 0
    url: pydantic.PostgresDsn | None = None
    id: uuid.UUID | None = None
    checked: str = ""

    @pydantic.field_validator("checked")
    @classmethod
    def refuse(cls, value):
        if value:
            raise ValueError(f"{value!r} is not allowed")
        return value


def connect(database: Database): ...


@dataclasses.dataclass
class Budget:
    cents: int

    def __post_init__(self):
        self.cents *= 100


def spend(budget: Budget):
    return Chat(Path(), untyped=budget.cents)


chat = Chat(Path("ready"))
DEFAULTS = {"keep": 30, "device": Device.CPU}


@pytest.fixture
def started(monkeypatch, tmp_path):
    """Return a function that runs the command until its node exists, and returns the arguments or the error."""

    async def serve(node, **_):
        made.append(node._assembly._services[0].given)
        return 0

    def start(name, *words, settings=None):
        if settings is not None:
            (tmp_path / "node.toml").write_text(settings, "utf-8")
            words = (*words, "--config", str(tmp_path / "node.toml"))
        result = CliRunner().invoke(app, ["run", f"{__name__}:{name}", *words])
        assert result.exit_code == (0 if made else 2), result.stderr
        return made.pop() if made else result.stderr

    made = []
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("rpcnet.cli.run.serve", serve)
    return start


def test_arguments_are_converted_by_their_annotations(started):
    words = ["keep=5", "version=1.10", "price=2.50", "device=GPU", 'sizes=[{"width": 3}]', "untyped=[1]"]
    given = started("Chat", "folder=/a=b", "--name", "till", *words)
    assert given == {
        "folder": Path("/a=b"),
        "keep": 5,
        "version": "1.10",
        "price": Decimal("2.50"),
        "device": Device.GPU,
        "sizes": [Size(3)],
        "untyped": [1],
    }
    assert (type(given["version"]), str(given["price"])) == (str, "2.50")


def test_the_constructor_of_an_argument_converts_its_text(started):
    assert started("spend", 'budget={"cents": 2}')["untyped"] == 200


@pytest.mark.medium
@pytest.mark.parametrize(
    ("word", "value"),
    [
        ("delete=False", False),
        ("delete=true", True),
        ("delete=no", False),
        ("version=2", "2"),
        ("version=1.10", "1.10"),
        ("version=False", "False"),
        ("wait=2", 2),
        ("wait=2.5", 2.5),
        ("wait=null", None),
        ("folder=2024", Path("2024")),
        ("device=GPU", Device.GPU),
        ('names=["a"]', ["a"]),
        ("other=false", False),
    ],
)
def test_without_an_annotation_the_type_of_the_default_counts(started, word, value):
    given = started("archive", word)["untyped"][word.partition("=")[0]]
    assert (type(given), given) == (type(value), value)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("word", "value", "warns"),
    [
        ("n=auto", "auto", True),
        ("n=False", False, True),
        ("jobs=4", 4, True),
        ("jobs=1.10", "1.10", False),
        ("share=1", 1, False),
        ("verify=ca.pem", "ca.pem", True),
        ("verify=0", 0, True),
        ("names=a", "a", True),
        ("other=False", False, True),
        ("other=None", "None", True),
    ],
)
def test_without_an_annotation_a_value_may_have_another_type_than_the_default(started, caplog, word, value, warns):
    name = word.partition("=")[0]
    given = started("train", word)["untyped"][name]
    assert (type(given), given) == (type(value), value)
    assert (f"{name}: is passed as {type(value).__name__};" in caplog.text) == warns


def test_a_number_that_may_be_a_version_is_reported(started, caplog):
    assert started("archive", "other=1.10")["untyped"]["other"] == 1.1
    assert "other: is a number, without its last 0" in caplog.text


def test_a_function_gets_the_arguments(started):
    assert started("make", "name=x", "most=3") == {**DEFAULTS, "folder": Path("x"), "untyped": {"most": 3}}


def test_the_command_line_overrides_the_settings_file(started):
    settings = """
        [arguments]
        folder = "/modèles"
        keep = 1_000
        version = 1.10
        since = 2024-02-29
        sizes = [{ width = 2, height = 0.5 }]
    """
    assert started("Chat", "keep=2", settings=settings) == {
        **DEFAULTS,
        "folder": Path("/modèles"),
        "keep": 2,
        "version": "1.10",
        "since": dt.date(2024, 2, 29),
        "sizes": [Size(2, 0.5)],
    }


@pytest.mark.medium
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("Chat", "the class Chat requires folder: "),
        ("Chat folder", "the argument 'folder': write KEY=VALUE"),
        ("Chat folder=a folder=b", "'folder' is given twice"),
        ("Chat folder=a kep=1", "Chat: has no parameter 'kep'; it takes folder, keep, "),
        ("Chat folder=a keep=many", "Chat: keep: expected int"),
        ("Chat folder=a keep=0", "Chat: keep: "),
        ("Chat folder=a database=x", "Chat: database: its annotation cannot be read: name 'Connection'"),
        ("Chat folder=a lock=x", "Chat: lock cannot be given as text"),
        ("chat keep=1", "chat: takes no argument 'keep', because it is not a class or a function"),
    ],
)
def test_a_wrong_argument_is_named(started, words, message):
    assert message in started(*words.split())


@pytest.mark.slow
@pytest.mark.parametrize("end", ["", "1" * 400], ids=["short", "long"])
@pytest.mark.parametrize(
    "line",
    [
        *(f"database.{field} = %s" for field in ("password", "plain", "pin")),
        *(f'database.{field} = "%s!"' for field in ("key", "plain", "pin", "id", "checked")),
        'database.url = "mysql://me:%s@db"',
        'database.pasword = "%s"',
        'database = "password=%s"',
    ],
)
def test_an_error_shows_no_value(started, line, end):
    message = started("connect", settings="[arguments]\n" + line % f"86753090{end}")
    assert "connect: database" in message
    assert "86753090" not in message


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ('keep = "1500"', "Chat: keep: expected int, got text in quotes"),
        ("keep = 1.5", "Chat: keep: expected int"),
        ("kep = 1", "Chat: has no parameter 'kep'"),
    ],
)
def test_an_error_in_an_argument_from_a_file_names_the_file_and_the_line(started, tmp_path, line, message):
    shown = started("Chat", settings=f"[arguments]\nfolder = 'a'\n{line}")
    assert shown.startswith(f"rpcnet: {tmp_path / 'node.toml'}: line 3: {__name__}:{message}")


def test_an_agent_rejects_the_settings_of_an_application(tmp_path):
    (tmp_path / "node.toml").write_text("name = 'a'\n[arguments]\nkeep = 1\n", "utf-8")
    result = CliRunner().invoke(app, ["agent", "--config", str(tmp_path / "node.toml")])
    assert "line 2: arguments is only for 'rpcnet run'" in str(result.exception) + result.stderr


@pytest.mark.medium
def test_a_pool_passes_the_values_as_they_were_when_it_was_created():
    async def scenario(cluster):
        [member] = await cluster.start(1, services=lambda _: [pool])
        assert await member.node.stub(Chat).kept() == 7

    arguments = {"folder": Path("a"), "keep": 7}
    pool = rpcnet.ProcessPool(f"{__name__}:Chat", arguments=arguments)
    arguments["keep"] = 8
    run(scenario)


@pytest.mark.parametrize(
    ("arguments", "message"), [({"a": threading.Lock()}, "cannot be pickled"), ([1], "dictionary")]
)
def test_a_pool_rejects_arguments_that_cannot_reach_a_worker_process(arguments, message):
    with pytest.raises(rpcnet.ConfigError, match=f"arguments: .*{message}"):
        rpcnet.ProcessPool("shop:Shop", arguments=arguments)


@pytest.mark.medium
@pytest.mark.parametrize(("size", "mebibytes"), [("512M", 512), ("1.5 GiB", 1536), ("2gb", 2048), ("1024Ki", 1)])
def test_the_settings_file_has_the_options_for_worker_processes(tmp_path, monkeypatch, size, mebibytes):
    async def serve(node, **_):
        pools.extend(node._assembly.pools)
        return 0

    pools, settings = [], f'workers = 3\nmax-calls = 100\nmax_calls_jitter = 10\nmax_memory = "{size}"\n'
    (tmp_path / "node.toml").write_text(settings, "utf-8")
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("rpcnet.cli.run.serve", serve)
    assert CliRunner().invoke(app, ["run", "shop:Shop", "--config", str(tmp_path / "node.toml")]).exit_code == 0
    [pool] = pools
    assert (pool.workers, pool.max_calls, pool.max_calls_jitter, pool.max_memory_bytes) == (3, 100, 10, mebibytes << 20)
