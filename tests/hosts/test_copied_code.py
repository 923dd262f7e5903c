"""Which files a host gets, and which packages it is asked to install."""

from __future__ import annotations

import errno
import importlib
import json
import os
import shutil
import sys
import tempfile
import types
from pathlib import Path

import pytest

import rpcnet
from rpcnet._hosts import code, packages
from rpcnet._hosts.keeper.copies import (
    StartFailure,
    end_predecessor,
    hold,
    pack,
    remove_abandoned,
    remove_copy,
    try_lock,
    unpack,
)
from rpcnet._hosts.keeper.environments import Environment, Installation
from rpcnet._hosts.project import Project

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")


def write(root, *names, text=""):
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def install(site, name, *, requires=(), origin=None, module=None):
    metadata = "".join(f"Requires-Dist: {each}\n" for each in requires)
    write(site, f"{name}-1.0.dist-info/METADATA", text=f"Name: {name}\nVersion: 1.0\n{metadata}")
    write(site, f"{name}-1.0.dist-info/top_level.txt", text=module or name)
    write(site, f"{name}-1.0.dist-info/INSTALLER", text="pip")
    if origin is not None:
        write(site, f"{name}-1.0.dist-info/direct_url.json", text=json.dumps(origin))


@pytest.fixture
def copied(tmp_path, monkeypatch):
    """Return the files below ``tmp_path`` that a program in ``project`` sends."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setattr(code, "running_script", lambda: None)
    path = ["", str(Path(os.__file__).parent), str(tmp_path / "site-packages"), str(tmp_path / "library")]
    program = types.SimpleNamespace(path=path, modules={})
    monkeypatch.setattr(code, "sys", program)
    monkeypatch.setattr(packages, "sys", program)

    def collect(*include, exclude=()):
        project = Project(str(Path.cwd()), exclude=exclude)
        unpack(code.collect_code(include, project).archive, copy := tmp_path / "copy")
        files = ("/" / each.relative_to(copy) for each in copy.rglob("*") if each.is_file())
        return {str(each).removeprefix(f"{tmp_path.resolve()}/") for each in files}

    return collect


@pytest.fixture
def script(tmp_path, monkeypatch):
    """Return a function that makes some source code the running script ``project/main.py``."""

    def run(source, name="project/main.py"):
        write(tmp_path, name, text=source)
        monkeypatch.setattr(code, "running_script", lambda: types.SimpleNamespace(path=tmp_path / name))

    return run


def test_a_package_is_copied_whole_but_without_data_hidden_files_or_environments(tmp_path, copied, script):
    modules = ["project/a.py", "project/p/__init__.py", "project/p/q/b.py", "project/src/p/c.py", "library/d.py"]
    write(tmp_path, *modules, "site-packages/e.py")
    write(tmp_path / "project/p", "data.csv", ".env", ".git/hook.py", ".hidden.py", "venv/pyvenv.cfg", "venv/f.py")
    write(tmp_path / "project/p", "old copy/a.py", "data/raw/x/g.py")
    (tmp_path / "project/p/loop").symlink_to(tmp_path / "project/p")
    (tmp_path / "project/p/broken.py").symlink_to("nowhere")
    os.mkfifo(tmp_path / "project/p/pipe.py")
    script("import a, p, src.p.c, d, e")
    assert copied() == {"project/main.py", *modules}


@pytest.mark.parametrize(
    "source",
    [
        "def task():\n    import os, \\\n        first",
        "try:\n    from first import (\n        name)\nexcept ImportError: ...",
        "importlib.import_module('first.part')",
        "importlib.import_module(f'first.{name}')",
        "importlib.import_module('first.' + name)",
        "importlib.import_module('.' + name, 'first')",
        "importlib.import_module(f'.{name}', package='first'), importlib.import_module(f'passwords{name}')",
        "\ufeff__import__('first')",
    ],
)
def test_only_modules_that_an_import_can_reach_are_copied(tmp_path, copied, script, source):
    write(tmp_path, "project/first/plugin.py", text="from . import passwords\nimport second")
    write(tmp_path, "library/second.py", text="'import passwords'\nimport first, third  # import passwords")
    write(tmp_path, "project/third.py", "project/passwords.py", "project/tests/keys.py", "library/third.py")
    write(tmp_path, "project/json/hidden_by_the_standard_library.py")
    script(f"{source}\nimport json")
    assert copied() == {"project/main.py", "project/first/plugin.py", "library/second.py", "project/third.py"}


def test_loaded_modules_included_modules_and_notebook_cells_lead_to_their_imports(tmp_path, copied, monkeypatch):
    sources = {"loaded/__init__.py": "", "loaded/lazy.py": "import a", "tool.py": "import b", "a.py": "", "b.py": ""}
    for name, text in (sources | {"c.py": "", "passwords.py": ""}).items():
        write(tmp_path / "project", name, text=text)
    spec = importlib.util.spec_from_file_location("loaded", tmp_path / "project/loaded/__init__.py")
    code.sys.modules["loaded"] = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "loaded", code.sys.modules["loaded"])
    monkeypatch.setattr(sys.modules["__main__"], "_ih", ["", "import (", "def task():\n    import c"], raising=False)
    assert copied("tool.py") == {f"project/{name}" for name in [*sources, "c.py"]}


def test_an_imported_module_in_a_hidden_directory_is_only_copied_if_it_is_named(tmp_path, copied, monkeypatch):
    hidden = ["project/.private/on_path.py", ".config/elsewhere.py"]
    write(tmp_path, *hidden)
    code.sys.path.insert(0, str(tmp_path / "project" / ".private"))
    for path in (tmp_path / name for name in hidden):
        module = importlib.util.module_from_spec(importlib.util.spec_from_file_location(path.stem, path))
        code.sys.modules[path.stem] = module
        monkeypatch.setitem(sys.modules, path.stem, module)
    assert copied() == set()
    assert copied(".private", "../.config/elsewhere.py") == set(hidden)
    places = code.collect_code([])
    assert {str((tmp_path / name).parent) for name in hidden} <= {*places.first_roots, *places.later_roots}


def test_a_project_may_itself_be_in_a_hidden_directory(tmp_path, copied, script):
    visible = [".trees/shop/.run.py", ".trees/shop/a.py", ".trees/library/b.py"]
    write(tmp_path, *visible, ".trees/shop/.private/c.py")
    script("import a, b, c", visible[0])
    code.sys.path[:0] = [str(tmp_path / ".trees" / name) for name in ("shop", "library", "shop/.private")]
    assert copied() == set(visible)


def test_a_hidden_link_to_the_project_hides_nothing(tmp_path, copied, script):
    script("import a")
    write(tmp_path, "project/my-library/a.py")
    (tmp_path / ".current").symlink_to("project")
    code.sys.path.append(str(tmp_path / ".current" / "my-library"))
    assert copied() == {"project/main.py", ".current/my-library/a.py"}


def test_an_editable_install_is_copied_from_a_hidden_directory(tmp_path, copied, monkeypatch):
    checkout = "project/.venv/src/tool"  # where pip puts that of `-e git+https://...`
    write(tmp_path, f"{checkout}/tool/__init__.py", f"{checkout}/tool/.secret.py", f"{checkout}/other.py")
    install(tmp_path / "site-packages", "tool", origin={"url": "file:///", "dir_info": {"editable": True}})
    code.sys.path.append(str(tmp_path / checkout))
    monkeypatch.syspath_prepend(tmp_path / checkout)
    assert copied() == {f"{checkout}/tool/__init__.py"}


def test_an_editable_install_is_copied_before_it_is_imported(tmp_path, copied, monkeypatch):
    write(tmp_path, "checkout/lib/__init__.py", "checkout/lib/late.py", "checkout/setup.py")
    install(tmp_path / "site-packages", "tool", origin={"url": "file:///", "dir_info": {"editable": True}})
    spec = importlib.util.spec_from_file_location("tool", tmp_path / "checkout" / "lib" / "__init__.py")
    finder = types.SimpleNamespace(find_spec=lambda name, *_: spec if name == "tool" else None)  # as setuptools has
    monkeypatch.setattr(sys, "meta_path", [finder, *sys.meta_path])
    assert copied() == {"/_modules/tool/__init__.py", "/_modules/tool/late.py"}
    assert "/_modules" in code.collect_code([]).later_roots


def test_include_adds_files_directories_and_patterns(tmp_path, copied):
    wanted = ["project/sql/deep/a.sql", "project/b.toml", "project/.named", "project/[c].txt", "settings.ini"]
    write(tmp_path, *wanted, "project/sql/.secret", "project/.d.toml", "project/e.csv")
    assert copied(Path("sql"), "*.toml", ".named", "[c].txt", "../settings.ini") == set(wanted)
    with pytest.raises(rpcnet.ConfigError, match=r"include: '\*.yaml' matches no file in .*project"):
        copied("*.yaml")


def test_exclude_overrides_the_search_and_include(tmp_path, copied, script):
    wanted = ["project/main.py", "project/p/tests/b.py", "project/sql/c.sql"]
    write(tmp_path, *wanted, "project/tests/d.py", "project/sql/secret.sql", "library/secret.py")
    script("import p, tests, secret")
    assert copied("sql", exclude=["/tests/", "secret.*"]) == set(wanted)


def test_too_much_is_refused_with_the_largest_directory(tmp_path, copied):
    write(tmp_path, "project/data/big.bin")
    os.truncate(tmp_path / "project" / "data" / "big.bin", code.MAX_BYTES + 1)
    with pytest.raises(rpcnet.ConfigError, match=r"exceed 64 MiB.*project/data \(65536 KiB\)"):
        copied("data")


def test_a_link_in_place_of_an_old_copy_is_not_followed(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write(tmp_path, "precious/code/a.py", "precious/lease")
    (link := tmp_path / "rpcnet-old").symlink_to("precious")
    end_predecessor(link)
    assert remove_copy(link) == ""
    assert sorted(path.name for path in (tmp_path / "precious").rglob("*")) == ["a.py", "code", "lease"]


@pytest.fixture
def used_copy(tmp_path, monkeypatch):
    """Return the directory of a keeper, in which a job has made ``result.txt`` from a template."""
    write(tmp_path, "work/template.txt", text="text")
    monkeypatch.chdir(tmp_path / "work")
    unpack(pack({"project/template.txt": Path("template.txt")}), copy := tmp_path / "rpcnet-1" / "code")
    shutil.copy2(copy / "project" / "template.txt", copy / "project" / "result.txt")
    return copy.parent


@pytest.mark.parametrize("is_another_file_system", [False, True])
def test_a_file_of_a_job_is_kept_even_with_the_time_of_a_copied_one(used_copy, monkeypatch, is_another_file_system):
    def refuse(*_):
        raise OSError(errno.EXDEV, "another file system")

    if is_another_file_system:
        monkeypatch.setattr(Path, "rename", refuse)
    assert remove_copy(used_copy).endswith("work/rpcnet-1-files")
    assert {path.name: path.read_text() for path in Path("rpcnet-1-files").iterdir()} == {"result.txt": "text"}
    assert not used_copy.exists()


def test_the_files_of_jobs_stay_if_their_new_name_is_taken(used_copy, tmp_path):
    (tmp_path / "theirs").mkdir()
    Path("rpcnet-1-files").symlink_to(tmp_path / "theirs")
    assert Path(remove_copy(used_copy).partition("; see ")[2], "result.txt").is_relative_to(used_copy)
    assert (used_copy / "code" / "project" / "result.txt").exists()
    assert list((tmp_path / "theirs").iterdir()) == []


def test_only_copies_whose_keeper_has_died_on_this_machine_are_abandoned(used_copy, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    kept = ["rpcnet-running", "rpcnet-starting", "rpcnet-elsewhere"]
    write(tmp_path, *(f"{name}/lease" for name in kept), "rpcnet-other/file")
    (tmp_path / "rpcnet-elsewhere" / "lease").write_text("another machine\n")
    with (used_copy / "lease").open("wb") as lease:
        hold(lease)
    with (tmp_path / "rpcnet-running" / "lease").open("wb", buffering=0) as lease:
        hold(lease)
        [notice] = remove_abandoned()
    assert Path(notice.partition("; see ")[2], "result.txt").read_text() == "text"
    assert {path.name for path in tmp_path.glob("rpcnet-*")} == {*kept, "rpcnet-other"}


@pytest.fixture
def environment(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    return Environment(Installation(["trio==0.34"], [], [], [], "", ("", "")))


def test_an_environment_of_another_user_is_refused(tmp_path, environment, monkeypatch):
    write(environment.directory, "complete")
    if os.geteuid() == 0:
        os.chown(tmp_path / "rpcnet", 12345, -1)
    else:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(StartFailure, match="belongs to another user; set XDG_CACHE_HOME"):
        environment.acquire(None, None)


def test_an_installation_removes_interrupted_ones_but_none_that_is_running_or_recent(environment):
    write(cache := environment.directory.parent, "interrupted/pyvenv.cfg", "running/pyvenv.cfg", "recent/complete")
    write(cache, "elsewhere/pyvenv.cfg")
    for name in ("interrupted", "running"):
        os.utime(cache / name, (0, 0))
    with (cache / "running.lock").open("wb") as lock:
        assert try_lock(lock)
        with pytest.raises(StartFailure, match="cannot create"):
            environment.acquire(lambda *_: (1, ""), lambda: pack({}))
    assert sorted(path.name for path in cache.iterdir() if path.is_dir()) == ["elsewhere", "recent", "running"]


@pytest.mark.parametrize("flock", [lambda *_: None, lambda *_: os.dup(-1)], ids=["local locks", "no locks"])
def test_machines_that_share_a_cache_but_no_locks_end_with_one_environment(environment, monkeypatch, flock):
    monkeypatch.setattr("fcntl.flock", flock)
    other, archive = Environment(environment._installation), pack({"rpcnet/rpcnet/a.py": Path(__file__)})

    def run(command, lock):
        if "venv" in command:
            write(Path(command[-1]), "lib/python/site-packages/installed")
        elif command[0] == environment.python:
            other.acquire(run, lambda: archive).close()
        return 0, ""

    environment.acquire(run, lambda: archive).close()
    assert list(filter(Path.is_dir, other.directory.parent.iterdir())) == [environment.directory] == [other.directory]
    assert {path.name for path in other.directory.rglob("*") if path.is_file()} == {"a.py", "complete", "installed"}


def test_a_host_installs_what_the_script_uses_and_nothing_under_a_name_that_is_not_from_an_index(
    tmp_path, monkeypatch, caplog
):
    install(tmp_path, "loaded", requires=["Base>=0.1", "mac; sys_platform == 'darwin'", "unused; extra == 'all'"])
    for name in ("base", "mac", "unused"):
        install(tmp_path, name)
    install(tmp_path, "late", module="imported_later")
    install(tmp_path, "private", origin={"url": "file:///wheels/private.whl", "archive_info": {}})
    install(tmp_path, "forked", origin={"url": "https://git.example/f", "vcs_info": {"vcs": "git", "commit_id": "ab"}})
    write(tmp_path, "jobs.py", text="def job():\n    from imported_later.parts import one")
    monkeypatch.setattr(packages, "imported_names", lambda: {"loaded", "private", "forked"})
    monkeypatch.setattr(packages, "_rpcnet_files", dict)
    importlib.import_module("importlib.metadata")
    importlib.import_module("rpcnet._hosts.requirements")
    monkeypatch.setattr(sys, "path", [str(tmp_path / "project"), str(tmp_path), str(Path(os.__file__).parent)])
    assert packages.installation([tmp_path / "jobs.py"]).requirements == [
        "base==1.0",
        "forked @ git+https://git.example/f@ab",
        "late==1.0",
        "loaded==1.0",
        'mac==1.0 ; sys_platform == "darwin"',
    ]
    assert "the hosts do not get private, which was installed from file:///wheels/private.whl" in caplog.text
