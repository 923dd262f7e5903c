"""The classes that ``protoc`` generates from the files in ``protos/``.

Generated code only works with some versions of protobuf, so it is not kept in the repository. The first process that
imports this module runs the ``protoc`` of grpcio-tools, and the others find its output.
"""

import contextlib
import hashlib
import importlib.util
import shutil
import subprocess
import sys
import tempfile
from importlib import metadata
from pathlib import Path

PROTOS = Path(__file__).with_name("protos")


def run_protoc(source: Path, target: Path, *options: str) -> None:
    """Generate the modules for all ``.proto`` files in a directory."""
    files = sorted(file.name for file in source.glob("*.proto"))
    command = [sys.executable, "-m", "grpc_tools.protoc", f"-I{source}", f"--python_out={target}", *options, *files]
    subprocess.run(command, check=True)


def _generated_directory() -> Path:
    digest = hashlib.sha256(metadata.version("grpcio-tools").encode())
    for file in sorted(PROTOS.glob("*.proto")):
        digest.update(file.read_bytes())
    directory = PROTOS / "__pycache__" / digest.hexdigest()[:16]
    if not directory.exists():
        directory.parent.mkdir(exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=directory.parent))
        run_protoc(PROTOS, unfinished)
        unfinished.chmod(0o755)
        with contextlib.suppress(OSError):  # Another process has been quicker.
            unfinished.rename(directory)
        shutil.rmtree(unfinished, ignore_errors=True)
    return directory


GENERATED = _generated_directory()
"""The directory of the generated modules, for the ``PYTHONPATH`` of other programs."""


def _load(name: str):
    spec = importlib.util.spec_from_file_location(name, GENERATED / f"{name}.py")
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


store = _load("store_pb2")
"""proto3."""
ledger = _load("ledger_pb2")
"""proto2."""
depot = _load("depot_pb2")
"""Edition 2023."""
