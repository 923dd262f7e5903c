"""The fixtures of the tests that run deploy/ for real. Their builds take minutes: set DEPLOY_CACHE to keep them."""

from __future__ import annotations

import os
import platform
import shutil
from pathlib import Path

import pytest
from _builds import build_disk, build_images
from _emulator import booted
from _sandbox import require


@pytest.fixture(scope="session")
def builds(tmp_path_factory):
    """The folder for the images and the machine's disk."""
    require()
    if kept := os.environ.get("DEPLOY_CACHE"):
        Path(kept).mkdir(parents=True, exist_ok=True)
        yield Path(kept).resolve()
    else:
        folder = tmp_path_factory.mktemp("builds")
        yield folder
        shutil.rmtree(folder)  # gigabytes


@pytest.fixture(scope="session")
def images(builds):
    """The variables with which buildah finds the images rpcnet, jobs:1 and jobs:2."""
    return build_images(builds)


@pytest.fixture(scope="module")
def machine(request, builds, tmp_path_factory):
    """An emulated machine with systemd and Docker."""
    require("qemu-system-x86_64", "ssh")
    if platform.machine() != "x86_64" or not Path("/dev/net/tun").exists():
        pytest.skip("needs an x86-64 processor and /dev/net/tun")
    with booted(build_disk(builds), request.getfixturevalue("images"), tmp_path_factory.mktemp("machine")) as running:
        yield running
