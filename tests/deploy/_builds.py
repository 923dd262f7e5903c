"""Builds the images and the machine's disk, and reuses those that an earlier run has left in the same folder."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest
from _sandbox import require, sandbox

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
DEPLOY = ROOT / "deploy"


def debian_mirror():
    """Return the variable DEBIAN_MIRROR, or else the mirror that apt uses."""
    found = os.environ.get("DEBIAN_MIRROR", "").split()
    if not found and shutil.which("apt-get"):
        command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]
        found = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    if not found:
        pytest.skip("needs Debian's mirror, in the sources of apt or in DEBIAN_MIRROR")
    return found[0]


def follow(recipe, folder, environment):
    """Run a recipe in an empty folder, unless this version of it has already succeeded there."""
    script = HERE / "recipes" / recipe
    done = folder / f"done-{hashlib.sha256(script.read_bytes()).hexdigest()[:16]}"
    if not done.exists():
        require("mmdebstrap")
        mirror = debian_mirror()
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        with sandbox(folder, environment, is_offline=False) as box:
            box.run(["sh", script, mirror])
        done.touch()


def build_images(cache):
    """Build the images rpcnet, jobs:1 and jobs:2, and return the variables with which buildah finds them."""
    require("buildah", "micromamba", "rustc")
    folder, settings = cache / "images", cache / "storage.conf"
    settings.write_text(f'[storage]\ndriver = "overlay"\ngraphroot = "{folder}/store"\nrunroot = "{folder}/run"\n')
    environment = {
        "CONTAINERS_STORAGE_CONF": str(settings),
        "BUILDAH_ISOLATION": "chroot",
        "BUILDAH_FORMAT": "docker",  # the OCI format has no HEALTHCHECK
    }
    follow("base-images.sh", folder, environment)
    with sandbox(ROOT, environment, is_offline=False) as box:
        box.run("buildah rm --all")  # the containers of an earlier run
        build = ["buildah", "build", "--pull-never"]
        files = ["--file=deploy/Dockerfile", "--ignorefile=deploy/Dockerfile.dockerignore"]
        box.run([*build, "--layers", *files, "-t", "rpcnet", "."])
        for version in (1, 2):  # without --layers, with which buildah 1.28 takes the second version for the first
            box.run([*build, f"--build-arg=VERSION={version}", "-t", f"jobs:{version}", HERE / "app"])
    return environment


def build_disk(cache):
    """Return the folder with the machine's kernel, initrd, disk and key."""
    require("ssh-keygen", "mkfs.ext4")
    follow("disk.sh", cache / "machine", {})
    return cache / "machine"
