"""Programs work with the lazy imports of Python 3.15: with ``lazy import``, and with ``PYTHON_LAZY_IMPORTS=all``.

CI runs ``make test`` and ``make test-medium`` on Python 3.15, so these tests must stay in those two tiers.
"""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest
from _examples import ROOT, read_sections

pytestmark = [pytest.mark.medium, pytest.mark.skipif(sys.version_info < (3, 15), reason="needs Python 3.15")]


def output_of(program: str, folder: Path, *, mode: str = "all") -> str:
    (folder / "program.py").write_text(program, encoding="utf-8")
    variables = os.environ | {"PYTHON_LAZY_IMPORTS": mode, "RPCNET_SECRET": secrets.token_urlsafe(32)}
    done = subprocess.run(
        [sys.executable, "program.py"], cwd=folder, env=variables, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def examples():
    """Yield the README's programs, one of which is a simulation, and the first ones of two pages."""
    sections = [
        *read_sections(ROOT / "README.md"),
        read_sections(ROOT / "docs/executor.md")[0],
        read_sections(ROOT / "docs/state.md")[0],
    ]
    for section in sections:
        yield pytest.param(section.examples[0], id=str(section))


@pytest.mark.parametrize("example", list(examples()))
def test_an_example_prints_the_same_if_all_imports_are_lazy(example, tmp_path):
    assert output_of(example.text, tmp_path) == example.output


def test_a_lazy_import_gives_the_decorator_and_not_a_module(tmp_path):
    program = """
lazy from rpcnet import service, rpc

@service
class Echo:
    @rpc
    async def echo(self, text: str) -> str: ...

print(service.__name__)
"""
    assert output_of(program, tmp_path, mode="normal") == "service"


SHOP = """
import asyncio
import os
from decimal import Decimal

import rpcnet

@rpcnet.service(asyncio=True)
class Shop:
    @rpcnet.rpc
    async def double(self, price: Decimal) -> tuple[Decimal, int]:
        return await asyncio.to_thread(lambda: 2 * price), os.getpid()
"""
CALLER = """
import os
from decimal import Decimal

import trio

import rpcnet
from shop import Shop

async def main():
    for services in ([Shop()], [rpcnet.ProcessPool("shop:Shop", workers=1)]):
        async with rpcnet.Node(services=services) as node:
            price, process = await node.stub(Shop).double(Decimal("1.5"))
            print(price, process == os.getpid())

if __name__ == "__main__":
    trio.run(main)
"""


def test_an_asyncio_service_runs_in_a_node_and_in_a_worker_process_if_all_imports_are_lazy(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    assert output_of(CALLER, tmp_path).splitlines() == ["3.0 True", "3.0 False"]


def test_only_the_imports_of_rpcnet_itself_stay_eager(tmp_path):
    program = """
import sys

sys.set_lazy_imports_filter(lambda importer, imported, names: imported != "wave")

import rpcnet.ext.futures

rpcnet.ext.futures.ClusterExecutor

import colorsys
import wave

print([name in sys.modules for name in ("rpcnet._util.exit_handlers", "wave", "colorsys")])
"""
    assert output_of(program, tmp_path) == "[True, True, False]"
