"""What ``install=`` asks an index for, and what it must never ask for."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import threading
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler

import pytest
from _wheels import command_with_index, files_of, metadata, publish, write

from _scripted_hosts import running_script
from rpcnet import ConfigError
from rpcnet._hosts.distributions import distributions
from rpcnet._hosts.keeper.environments import Environment, Installation, this_platform
from rpcnet._hosts.requirements import Closure

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs POSIX")


def egg(path):
    return {f"{path}/PKG-INFO": metadata("mine"), f"{path}/top_level.txt": "mine", f"{path}/requires.txt": "base"}


def installed(origin=None, modules=None, place="site-packages"):
    files = files_of("mine", requires=["base"], modules=modules)
    files |= {} if origin is None else {"mine-1.0.dist-info/direct_url.json": origin}
    return {f"{place}/{name}": text for name, text in files.items()}


EDITABLE = installed(json.dumps({"url": "file:///project", "dir_info": {"editable": True}}), {})
PRIVATE = {
    "editable": EDITABLE,
    "editable, flat": EDITABLE | egg("project/mine.egg-info"),
    "editable, src": EDITABLE | egg("project/src/mine.egg-info"),
    "develop, flat": egg("project/mine.egg-info"),
    "develop, src": egg("project/src/mine.egg-info"),
    "develop, behind a wheel": installed() | egg("project/src/Mine.egg-info"),
    "only a .pth": installed(modules={"mine.pth": "/project"}),
    "beside the script": installed(place="project"),
    "setup.py install": egg("site-packages/mine-1.0-py3.11.egg-info"),
    "an egg": egg("site-packages/mine-1.0.egg/EGG-INFO"),
    "a local wheel": installed('{"url": "file:///mine.whl"}'),
    "a damaged origin": installed("{"),
}


@pytest.fixture
def closure(tmp_path):
    def closure(used, added=()):
        places = ["project", "site-packages", "site-packages/mine-1.0.egg", "project/src"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sys, "path", [str(tmp_path / each) for each in places])
            found = distributions()
        return Closure(found, used, added)

    return closure


@pytest.mark.parametrize("form", PRIVATE)
def test_a_private_project_is_never_requested_but_its_requirements_are(form, tmp_path, closure):
    write(tmp_path, PRIVATE[form])
    write(tmp_path / "site-packages", files_of("base") | files_of("plugin", requires=["Mine>=1"]))
    assert list(closure(["mine"]).pins()) == ["base==1.0"]
    assert list(closure(["plugin"]).pins()) == ["base==1.0", "plugin==1.0"]
    assert ("mine", "1.0", "") in closure([]).private()


def test_extras_are_followed_and_markers_are_left_to_the_host(tmp_path, closure):
    other = 'sys_platform == "other"'
    needs = {
        "top": [f"both; {other}", "io[Fast_Path]", "old (>=1.*)", f"absent>2; {other}", "removed"],
        "io": ["both", "codec; extra == 'fast-path'", "docs; extra == 'x'", f"gpu; {other} and extra == 'fast-path'"],
        "gpu": ["driver", "top"],
    }
    for name in ("top", "io", "both", "codec", "docs", "gpu", "driver", "old"):
        write(tmp_path / "site-packages", files_of(name, requires=needs.get(name, ())))
    pins = [line.replace("==1.0", "") for line in closure(["top"]).pins()]
    assert pins == ["both", "codec", f"driver ; {other}", f"gpu ; {other}", "io", "old", "top"]
    assert closure(["top"]).foreign == {f"absent>2 ; {other}"}


def test_listed_requirements_are_added_or_replace_those_of_the_script(tmp_path, closure):
    write(tmp_path, EDITABLE)
    write(tmp_path / "site-packages", files_of("torch", "2.9.0+cpu", ["base"]) | files_of("base") | files_of("late"))
    found = closure(["torch"], ["Torch==2.9.0", "late", "new"])
    assert (list(found.pins()), found.added) == (["base==1.0", "late==1.0"], ["Torch==2.9.0", "new"])
    for entry, problem in {"mine==1.0": "a copy of mine", "rpcnet": "a copy", "--pre": "not a requirement"}.items():
        with pytest.raises(ConfigError, match=problem):
            closure([], [entry])


def test_an_entry_keeps_the_origin_and_the_version_that_it_does_not_replace(tmp_path, closure):
    write(tmp_path, installed('{"url": "https://example.org/mine.whl"}'))
    write(tmp_path / "site-packages", files_of("base"))
    found = closure([], ["mine[gpu]>=1", "base[x]", "base==2; os_name == 'nt'"])
    assert list(found.pins()) == ["base==1.0", "mine @ https://example.org/mine.whl"]
    assert found.added == ["mine[gpu] @ https://example.org/mine.whl", "base[x]==1.0", 'base==2; os_name == "nt"']
    with pytest.raises(ConfigError, match="mine @ URL"):
        closure([], ["mine==2"])


def test_an_entry_does_not_give_a_private_name_to_an_index_by_accident(tmp_path, closure):
    write(tmp_path, installed('{"url": "file:///wheels/mine.whl"}'))
    for entry in "mine", "mine[gpu]", "mine @ https://example.org/mine.whl ; os_name == 'nt'":
        with pytest.raises(ConfigError, match="an index"):
            closure([], [entry])
    assert closure([], ["mine==1.0"]).added == ["mine==1.0"]


def test_pip_finds_the_requirements_that_debian_has_removed(tmp_path, closure, monkeypatch):
    monkeypatch.setattr("rpcnet._hosts.distributions._SYSTEM", (str(tmp_path),))
    write(tmp_path, {"site-packages/two-words-1.0.egg-info/PKG-INFO": metadata("two-words")})
    assert closure(["two-words"]).added == ["two-words==1.0"]


@pytest.mark.slow
@pytest.mark.untraced
def test_pip_reproduces_a_stale_pin_and_installs_no_namesake_of_the_project(tmp_path):
    write(tmp_path, PRIVATE["editable, flat"] | {"project/mine.py": ""})
    publish(tmp_path / "index", "mine", modules={"stranger.py": ""})
    for name, requires in {"base": [], "plugin": ["mine", "base<1"]}.items():
        write(tmp_path / "site-packages", files_of(name, requires=requires))
        publish(tmp_path / "index", name, requires=requires)
    publish(tmp_path / "index", "added", requires=["mine", "loose>1"])
    publish(tmp_path / "index", "loose", "2.0")
    publish(tmp_path / "index", "loose")
    write(tmp_path / "site-packages", files_of("loose"))
    with running_script(tmp_path / "project", PYTHONPATH=str(tmp_path / "site-packages")) as script:
        script("__import__('mine'), __import__('plugin'), __import__('loose')")
        script(f"start(hosts=[Host('new', command={command_with_index(tmp_path)})], install=['added'])")
        script.wait_for_line("new has loose 2.0 instead of 1.0; choose the versions with install=[...]")
        assert script.on("new", "__import__('importlib.metadata').metadata.requires('mine')") == ["base"]
        assert script.on("new", "__import__('plugin').VERSION, __import__('base').VERSION") == ["1.0", "1.0"]
        assert not list((tmp_path / "cache").rglob("stranger.py"))
        assert script.end() == 0


@pytest.mark.parametrize("added", [[], ["mine @ https://example.org/mine.whl"]])
@pytest.mark.parametrize(
    "change",
    [
        {"direct_url.json": '{"url": "https://example.org/mine.whl", "archive_info": {"hash": "sha256=02"}}'},
        {"RECORD": "mine.py,sha256=02,1"},
    ],
    ids=["hash of the archive", "only the hashes of files"],
)
def test_another_build_from_the_same_url_is_noticed(change, added, tmp_path, closure):
    write(tmp_path, installed('{"url": "https://example.org/mine.whl"}'))
    before = list(closure(["mine"], added).builds())
    assert list(closure(["mine"], added).builds()) == before
    write(tmp_path / "site-packages/mine-1.0.dist-info", change)
    assert list(closure(["mine"], added).builds()) != before


class CachedFiles(SimpleHTTPRequestHandler):
    def end_headers(self):
        self.send_header("Cache-Control", "max-age=3600")
        super().end_headers()


@pytest.mark.slow
@pytest.mark.untraced
def test_jobs_and_their_subprocesses_get_a_package_that_was_rebuilt_at_its_url(tmp_path, request):
    server = HTTPServer(("127.0.0.1", 0), partial(CachedFiles, directory=tmp_path / "builds"))
    threading.Thread(target=server.serve_forever).start()
    request.addfinalizer(server.server_close)
    request.addfinalizer(server.shutdown)
    url = f"http://127.0.0.1:{server.server_port}/mine-1.0-py3-none-any.whl"
    command = [*command_with_index(tmp_path), "PIP_TRUSTED_HOST=127.0.0.1"]  # pip caches no other plain HTTP
    in_subprocess = "__import__('subprocess').getoutput('python3 -c \"import mine; print(mine.BUILD)\"')"
    for build in "12":
        modules = {"mine.py": f"BUILD = {build!r}"}
        publish(tmp_path / "builds", "mine", modules=modules)
        write(tmp_path, installed(json.dumps({"url": url, "archive_info": {"hash": f"sha256={build}"}}), modules))
        not_activated = {"PATH": os.defpath, "PYTHONPATH": str(tmp_path / "site-packages")}
        with running_script(tmp_path / "project", **not_activated) as script:
            script(f"start(hosts=[Host('new', command={command})], install=['mine'])")
            assert script.on("new", f"__import__('mine').BUILD, {in_subprocess}") == [build, build]
            assert script.end() == 0


@pytest.mark.release
@pytest.mark.untraced
def test_editable_projects_of_pip_and_uv_are_copied_with_their_versions(tmp_path):
    uv, python = pytest.importorskip("uv").find_uv_bin(), str(tmp_path / "venv/bin/python")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    [site] = tmp_path.glob("venv/lib/*/site-packages")
    write(site, {"tests.pth": f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})"} | files_of("base"))
    publish(tmp_path / "index", "base")
    tools = {"pip": [python, "-m", "pip", "install"], "uv": [uv, "pip", "install", "--no-cache", "--python", python]}
    module = "from importlib.metadata import version\nVERSIONS = version(__name__), version('base')"
    names = []
    for tool, backend in ("pip", "setuptools.build_meta"), ("uv", "setuptools.build_meta"), ("uv", "uv_build"):
        for layout in ("", "src"):
            names.append(name := f"{tool}_{backend[:5]}_{layout or 'flat'}")
            project = f"project = {{name = '{name}', version = '0.3', dependencies = ['base']}}\n"
            project += f"build-system = {{requires = ['{backend.partition('.')[0]}'], build-backend = '{backend}'}}\n"
            project += f"tool.uv.build-backend.module-root = '{layout}'"
            write(tmp_path / name, {"pyproject.toml": project, f"./{layout}/{name}/__init__.py": module})
            options = ["--no-index", "--no-deps", *["--no-build-isolation"] * (backend != "uv_build")]
            subprocess.run([*tools[tool], *options, "-e", tmp_path / name], check=True)
            publish(tmp_path / "index", name, "0.3", modules={"stranger.py": ""})
    with running_script(tmp_path / names[0], [python, "script.py"]) as script:
        script(f"__import__({names[0]!r})")
        script(f"start(hosts=[Host('new', command={command_with_index(tmp_path)})], install=True)")
        for name in names:
            next((tmp_path / name).rglob("__init__.py")).unlink()  # the host must use its copy
            assert script.on("new", f"__import__({name!r}).VERSIONS") == ["0.3", "1.0"]
        assert not list((tmp_path / "cache").rglob("stranger.py"))
        assert script.end() == 0


@pytest.mark.parametrize("entry", ["mine>=1", "mine==1.*", "mine~=1.0"])
def test_a_private_name_is_not_requested_with_a_range_of_versions(entry, tmp_path, closure):
    write(tmp_path, installed('{"url": "file:///wheels/mine.whl"}'))
    with pytest.raises(ConfigError, match="an index"):
        closure([], [entry])


def test_a_url_for_some_platforms_leaves_the_pin_to_the_others(tmp_path, closure):
    write(tmp_path / "site-packages", files_of("base"))
    assert list(closure([], ["base @ https://example.org/base.whl ; os_name == 'nt'"]).pins()) == ["base==1.0"]


def test_pip_finds_the_requirements_of_other_builds_than_those_of_the_script(tmp_path, closure):
    builds = {
        "forged-1.0.dist-info/INSTALLER": "conda",
        "fast-1.0.dist-info/WHEEL": "Tag: cp311-none-macosx_11_0_arm64",
    }
    write(tmp_path / "site-packages", files_of("forged") | files_of("fast") | files_of("pure") | builds)
    found = closure(["forged", "fast", "pure"])
    for platform, more in {this_platform(): [], ("other", sys.version): ["fast==1.0"]}.items():
        environment = Environment(Installation([], found.added, [], [], "", platform, found.compiled))
        assert environment._installation.added == ["forged==1.0", *more]


@pytest.mark.parametrize("build", [{"INSTALLER": "conda"}, {"WHEEL": "Tag: cp311-none-macosx_11_0_arm64"}])
@pytest.mark.parametrize("unmet", ["mine", "base<1"])
def test_pip_resolves_no_build_that_leads_to_a_requirement_which_the_script_lacks(build, unmet, tmp_path, closure):
    """``mine`` may be a project without metadata, for which pip has no placeholder."""
    for name, requires in {"top": ["plugin"], "plugin": [unmet, "base"], "base": ["gpu; os_name == 'x'"]}.items():
        write(tmp_path / "site-packages", files_of(name, requires=requires))
        write(tmp_path / f"site-packages/{name}-1.0.dist-info", build)
    found = closure(["top"])
    assert found.added + found.compiled == ["base==1.0"]
