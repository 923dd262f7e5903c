"""The built-in services are announced from a table, and built at their first call.

Running this module regenerates the table.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

import rpcnet
from rpcnet._core.calls.bodies import ServiceEntry
from rpcnet._handlers import announced

ROOT = Path(__file__).resolve().parents[2]
OUTDATED = "a built-in contract has changed; run: python -m tests.handlers.test_announced_services"


def entries_from_contracts() -> tuple[ServiceEntry, ...]:
    """Return what a node announces if it reads the contracts of its built-in services."""
    with mock.patch.dict(announced.ANNOUNCED, clear=True):
        return rpcnet.Node()._assembly.table.entries


def test_hello_announces_the_built_in_services_as_their_contracts_say() -> None:
    expected = entries_from_contracts()
    assert list(announced.ANNOUNCED) == [entry.name for entry in expected], OUTDATED
    assert rpcnet.Node()._assembly.table.entries == expected, OUTDATED


def test_each_announced_number_leads_to_the_handler_of_its_method() -> None:
    table = rpcnet.Node()._assembly.table
    handlers = [table.get(method.number) for entry in table.entries for method in entry.methods]
    assert [handler.definition.full_name for handler in handlers] == table.method_names
    assert table.get(0) is handlers[0]
    assert table.get(len(table)) is None


def test_a_subclass_of_a_built_in_contract_cannot_replace_the_service() -> None:
    class OwnHealth(rpcnet.Health):
        pass

    with pytest.raises(rpcnet.ConfigError, match=r"two services are named 'rpcnet\.Health'"):
        rpcnet.Node(services=[OwnHealth()])


FIRST_CALLS = """
import sys, trio, rpcnet
from rpcnet._services.definitions import declared_services

async def main():
    async with rpcnet.Node(bind="127.0.0.1:0") as node:
        {preparation}
        assert not declared_services, list(declared_services)
        before = set(sys.modules)
        table = node._assembly.table
        assert all(table.get(number) for number in range(len(table)))
        assert set(sys.modules) == before, set(sys.modules) - before

trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("preparation", ["", "[getattr(rpcnet, name) for name in rpcnet.__all__]"])
def test_a_start_reads_no_built_in_contract_and_a_first_call_imports_nothing(preparation: str) -> None:
    # Using a public name changes the `__module__` of its class, which must not break the class's annotations.
    program = FIRST_CALLS.format(preparation=preparation)
    subprocess.run([sys.executable, "-c", program], env={**os.environ, "PYTHONPATH": str(ROOT)}, check=True)


def regenerate() -> None:
    lines = []
    for service in entries_from_contracts():
        lines += [f'    "{service.name}": (', f"        {service.version},", "        ["]
        for method in service.methods:
            row = f'"{method.name}", {method.idempotent}, Shape.{method.shape.name}, "{method.schema}"'
            lines.append(f"            ({row}),")
        lines += ["        ],", "    ),"]
    file = Path(announced.__file__)
    table = "\n".join([" = {", *lines, "}"])
    file.write_text(re.sub(r"(?s) = \{.*\}", table, file.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    regenerate()
