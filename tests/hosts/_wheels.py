"""Small distributions: as files of an environment, and as wheels in a directory that serves as a host's index."""

from __future__ import annotations

import importlib.metadata
import os
import sysconfig
import zipfile


def metadata(name, version="1.0", requires=()):
    lines = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}"]
    return "\n".join([*lines, *(f"Requires-Dist: {each}" for each in requires), ""])


def files_of(name, version="1.0", requires=(), modules=None):
    info = f"{name.replace('-', '_')}-{version}.dist-info"
    files = {f"{name}.py": f"VERSION = {version!r}"} if modules is None else dict(modules)
    files[f"{info}/METADATA"] = metadata(name, version, requires)
    files[f"{info}/WHEEL"] = "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    return files | {f"{info}/RECORD": "".join(f"{each},,\n" for each in files)}


def write(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def publish(index, name, version="1.0", requires=(), modules=None):
    index.mkdir(exist_ok=True)
    with zipfile.ZipFile(index / f"{name.replace('-', '_')}-{version}-py3-none-any.whl", "w") as wheel:
        for each in files_of(name, version, requires, modules).items():
            wheel.writestr(*each)


def command_with_index(directory):
    """Return the command of a host whose index is ``directory/index``, with links to this environment's packages."""
    for each in importlib.metadata.distributions(path=[packages := sysconfig.get_path("purelib")]):
        name, _, version = each._path.stem.partition("-")
        publish(directory / "index", name, version, modules={f"{name}.pth": packages})
    pip = ["PIP_NO_INDEX=1", f"PIP_FIND_LINKS={directory / 'index'}", "PIP_CONFIG_FILE=/dev/null"]
    return ["env", "-i", f"PATH={os.defpath}", f"XDG_CACHE_HOME={directory / 'cache'}", *pip]
