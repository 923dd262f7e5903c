"""PyTorch tensors in real calls."""

from __future__ import annotations

import attrs
import numpy as np
import pytest
import trio.testing

import rpcnet
from rpcnet._core.schemas.contracts import contract_of
from rpcnet.ext.futures import ClusterExecutor
from rpcnet.services import definition_of

torch = pytest.importorskip("torch", reason="torch is not installed; `make test-torch` runs these tests")

from rpcnet.ext.torch import Tensor  # noqa: E402


@attrs.define
class Scaled:
    values: Tensor

    def __attrs_post_init__(self):
        self.values *= 2


@rpcnet.service
class Model:
    @rpcnet.rpc
    async def echo(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        return tensors

    @rpcnet.rpc
    async def add_one(self, tensor: Tensor) -> Tensor:
        return tensor.add_(1)

    @rpcnet.rpc
    async def scaled(self, scaled: Scaled) -> Scaled:
        return scaled


@rpcnet.service(name="Model")
class ModelForArrays:
    @rpcnet.rpc
    async def add_one(self, tensor: np.ndarray) -> Tensor:
        raise NotImplementedError


@pytest.fixture
async def connection():
    async with rpcnet.Server([Model()], bind="127.0.0.1:0") as server, rpcnet.connect(server.address) as connection:
        yield connection


async def test_tensors_keep_their_elements_type_and_shape(connection):
    grid = torch.arange(6).reshape(2, 3)
    names = (
        "bool",
        "uint8",
        "int8",
        "int16",
        "int32",
        "int64",
        "float16",
        "bfloat16",
        "float32",
        "float64",
        "complex64",
    )
    tensors = {name: grid.to(getattr(torch, name)) for name in names}
    for name in ("float32", "bfloat16"):
        one = tensors[name]
        shapes = {"scalar": one[0, 1], "empty": one[:0], "transposed": one.T, "strided": one[:, ::2]}
        shapes |= {
            "expanded": one[:1].expand(4, 3),
            "parameter": torch.nn.Parameter(one),
            "long": one.repeat(1, 100_000),
        }
        tensors |= {f"{name} {shape}": tensor for shape, tensor in shapes.items()}
    tensors["conjugate"] = torch.tensor([1 + 2j]).conj()
    arrived = await connection.stub(Model).echo(tensors)
    for name, tensor in tensors.items():
        assert (type(arrived[name]), arrived[name].dtype, arrived[name].requires_grad) == (Tensor, tensor.dtype, False)
        assert torch.equal(arrived[name], tensor), name


async def test_every_bfloat16_keeps_its_bits(connection):
    bits = torch.arange(-(1 << 15), 1 << 15).to(torch.int16)
    arrived = await connection.stub(Model).echo({"all": bits.view(torch.bfloat16)})
    assert torch.equal(arrived["all"].view(torch.int16), bits)


async def test_a_tensor_that_arrives_is_the_receivers_own(connection):
    tensor = torch.zeros(2)
    assert (await connection.stub(Model).add_one(tensor)).tolist() == [1, 1]
    assert tensor.tolist() == [0, 0]
    assert (await connection.stub(Model).scaled(Scaled(torch.ones(2)))).values.tolist() == [2, 2]


async def test_a_caller_may_send_an_array_instead(connection):
    assert (await connection.stub(ModelForArrays).add_one(np.array([1, 2], ">f4"))).tolist() == [2, 3]
    with pytest.raises(rpcnet.InvalidArgument, match="tensor: not a valid Tensor"):
        await connection.stub(ModelForArrays).add_one(np.array(["2030-01-02"], "M8[D]"))


async def test_other_tensors_are_rejected_with_advice(connection):
    for tensor, text in [
        (torch.ones(1, device="meta"), r"pass tensor.cpu\(\)"),
        (torch.ones(1).to_sparse(), r"pass tensor.to_dense\(\)"),
        (torch.ones(1).to(torch.float8_e5m2), "the Tensor cannot be sent"),
        (np.ones(1), "expected Tensor, got ndarray"),
    ]:
        with pytest.raises(rpcnet.InvalidArgument, match=text):
            await connection.stub(Model).add_one(tensor)


def test_a_result_does_not_change_with_a_tensor_that_shares_its_memory():
    codec = contract_of(definition_of(Model)).codecs(64, 1 << 30)["add_one"]
    weights = torch.ones(1 << 20)
    body = codec.encode_own_result([weights[:]])
    weights.zero_()
    assert codec.decode_result(bytes(body)).sum() == 1 << 20


@pytest.mark.parametrize(
    ("annotation", "columns", "kind"),
    [
        (Tensor, 0, Tensor),
        (Tensor, slice(None), Tensor),
        (list[Tensor], slice(None), Tensor),
        (list[float], 0, float),
        (list[list[float]], slice(None), list),
        (np.ndarray, 0, np.ndarray),
        (np.ndarray, slice(None), np.ndarray),
    ],
)
async def test_a_batched_method_may_return_a_tensor(annotation, columns, kind):
    weights, output = torch.tensor([1.0, 2.0], requires_grad=True), torch.zeros(4, 2)

    def predict(self, number):
        output.detach_()[: len(number)] = torch.outer(torch.tensor(number), weights)  # the same memory for each batch
        return output[: len(number), columns]

    async def slowly(_call, proceed):
        result = await proceed()
        await trio.testing.wait_all_tasks_blocked()
        return result

    predict.__annotations__ = {"number": list[float], "return": annotation}
    model = rpcnet.service(type("Batched", (), {"predict": rpcnet.rpc(rpcnet.batched(max_size=4)(predict))}))
    async with (
        rpcnet.Node(services=[model()], bind="127.0.0.1:0", middleware=[slowly]) as node,
        rpcnet.scatter(node.stub(model).predict, range(12)) as results,
    ):
        found = [result async for result in results]
    assert {type(result) for result in found} == {kind}
    assert [torch.as_tensor(result).tolist() for result in found] == [[one, 2 * one][columns] for one in range(12)]


@pytest.mark.slow
def test_each_worker_of_an_executor_trains_with_its_own_random_numbers():
    def gradient(_):
        weights = torch.rand(200, 200, requires_grad=True)
        for batch in torch.utils.data.DataLoader(torch.ones(400, 200), batch_size=200, num_workers=1):
            (batch @ weights).square().sum().backward()
        return weights.grad[0].tolist()

    (torch.rand(500, 500) @ torch.rand(500, 500)).sum()  # starts threads, which a fork of this process would lack
    with ClusterExecutor(1, max_tasks_per_child=1) as pool:
        first, second = pool.map(gradient, range(2))
    assert first != second
