"""An error says where it has happened, and shows no value."""

import enum

import attrs
import pytest
import trio

import rpcnet
from rpcnet.testing import run


class Grade(enum.Enum):
    GOOD = "good"


@attrs.frozen
class Scan:
    sizes: dict[str, list[int]]
    grade: Grade = Grade.GOOD


@rpcnet.service
class Scanner:
    @rpcnet.rpc(timeout=1)
    async def scan(self, fault: str) -> Scan:
        if fault == "raises":
            raise TypeError("sesame")
        if fault == "hangs":
            await trio.sleep_forever()
        return Scan({"page": [1, "sesame"]}) if fault == "size" else Scan({}, "sesame")


def test_an_error_names_its_node_and_the_place_in_a_wrong_result():
    expected = {
        "size": "TypeError: it returned the wrong type: result.sizes['page'][1]: expected int, got str [call ",
        "grade": "TypeError: it returned the wrong type: result.grade",
        "raises": "TypeError [call ",
        "hangs": "@rpc(timeout=1)",
    }

    async def scenario(cluster):
        [worker] = await cluster.start(1, services=lambda _: [Scanner()])
        for fault, text in expected.items():
            with pytest.raises(rpcnet.StatusError, match=rf"\(on {worker.name}\)$") as caught:
                await worker.node.stub(Scanner).scan(fault)
            assert text in str(caught.value)
            assert "sesame" not in str(caught.value)

    run(scenario)
