"""A batched method has the contract of the method for one item, and what cannot be batched is rejected by name."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Annotated, Any

import numpy as np
import pytest
from numpy.typing import NDArray
from pydantic import Field, PositiveInt

import rpcnet
from rpcnet._core.codec.method_codec import compile_method
from rpcnet._core.schemas.contracts import contract_of
from rpcnet._services.batched import split_results
from rpcnet.services import definition_of


@rpcnet.service(name="Model")
class Before:
    @rpcnet.rpc
    async def rank(self, text: str, *, top: PositiveInt = 5) -> list[str]: ...

    @rpcnet.rpc
    async def embed(self, text: str) -> NDArray[np.float32]: ...

    @rpcnet.rpc
    async def find(self, key: Any) -> int | None: ...


@rpcnet.service(name="Model")
class After:
    @rpcnet.rpc
    @rpcnet.batched()
    async def rank(self, text: list[str], *, top: Sequence[PositiveInt] = (5,)) -> list[list[str] | Exception]:
        return [list(one)[:most] if one else KeyError("empty") for one, most in zip(text, top, strict=True)]

    @rpcnet.rpc
    @rpcnet.batched(max_size=8, max_wait=0.1)
    def embed(self, text: list[str]) -> NDArray[np.float32]:
        return np.array([[len(one), 0] for one in text], np.float32)

    @rpcnet.rpc
    @rpcnet.batched()
    def find(self, key) -> Sequence[int | rpcnet.NotFound | None]:
        return np.arange(len(key))


def test_batching_does_not_change_the_contract():
    assert contract_of(definition_of(After)).hashes == contract_of(definition_of(Before)).hashes


async def test_a_call_on_the_service_object_is_a_batch_of_one():
    model = After()
    assert await model.rank("abcdefg") == list("abcde")
    assert await model.rank(text="abc", top=1) == ["a"]
    assert (await model.embed("tea")).tolist() == [3, 0]
    assert type(await model.find("a")) is int
    with pytest.raises(KeyError, match="empty"):
        await model.rank("")


def logged(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


class Wrong:
    def one_item(self, text: str) -> list[str]: ...
    def one_result(self, text: list[str]) -> str: ...
    def streams(self, text: list[Iterator[str]]) -> list[str]: ...
    def nothing(self) -> list[str]: ...
    def default(self, top: list[int] = 5) -> list[str]: ...
    def field(self, top: Sequence[int] = (Field(5),)) -> list[str]: ...
    def outside(self, text: Annotated[list[str], Field(max_length=3)]) -> list[str]: ...
    def right(self, text: list[str]) -> list[str]: ...

    def generator(self, text: list[str]) -> Iterator[str]:
        yield ""


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("one_item", "parameter 'text': str is not a list of values"),
        ("one_result", "the result: str is not a list of values"),
        ("streams", "is not a list of values"),
        ("nothing", "needs a parameter"),
        ("default", "'top': the default of a batched method is a batch of one value"),
        ("field", "'top': the default of a batched method is a batch of one value"),
        ("outside", "put Annotated inside the list"),
        ("generator", "cannot be a generator"),
    ],
)
def test_a_method_that_cannot_be_batched_is_rejected(name, problem):
    with pytest.raises(rpcnet.ConfigError, match=problem):
        rpcnet.service(type("Model", (), {name: rpcnet.rpc(rpcnet.batched()(getattr(Wrong, name)))}))


@pytest.mark.parametrize(
    "settings", [{"max_size": 0}, {"max_size": True}, {"max_wait": -1}, {"max_wait": "1"}, {"max_wait": float("nan")}]
)
def test_an_invalid_setting_is_rejected(settings):
    with pytest.raises(rpcnet.ConfigError, match=next(iter(settings))):
        rpcnet.batched(**settings)


def test_a_decorator_that_a_server_would_skip_is_rejected():
    def rank(self, text: list[str], *, top: Sequence[int] = (5,)) -> list[list[str]]: ...

    with pytest.raises(rpcnet.ConfigError, match="directly below @rpc"):
        rpcnet.service(type("Model", (), {"right": rpcnet.rpc(logged(rpcnet.batched()(Wrong.right)))}))
    with pytest.raises(rpcnet.ConfigError, match="directly below @rpc"):
        definition_of(type("Model", (After,), {"embed": logged(rpcnet.batched()(Wrong.right))}))
    with pytest.raises(rpcnet.ConfigError, match="directly below @rpc"):
        rpcnet.batched()(rpcnet.rpc(rank))
    with pytest.raises(rpcnet.ConfigError, match="is not a method"):
        rpcnet.batched()(print)


def test_batched_without_parentheses_says_what_is_missing():
    with pytest.raises(rpcnet.ConfigError, match=r"write @batched\(\)"):
        rpcnet.batched(Wrong.right)


def returning(annotation, results):
    """Return a service whose batched method returns the same for every batch."""

    def predict(self, item):
        return results

    predict.__annotations__ = {"item": list[int], "return": annotation}
    return rpcnet.service(type("Model", (), {"predict": rpcnet.rpc(rpcnet.batched()(predict))}))()


@pytest.mark.slow
async def test_a_data_frame_is_not_taken_for_the_names_of_its_columns():
    pandas = pytest.importorskip("pandas", reason="pandas is not installed; it is in the extra 'interop'")
    frame = pandas.DataFrame({"label": ["spam"]})
    with pytest.raises(rpcnet.Internal, match="returned DataFrame for a batch; it must return one of its columns"):
        await returning(list[str], frame).predict(1)
    assert await returning(list[str], frame["label"]).predict(1) == "spam"


MATRIX = np.array([[0.5, 1.5], [2.5, 3.5]], np.float32)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("annotation", "results", "expected"),
    [
        (NDArray[np.float32], MATRIX[:, 0], [np.array(0.5, np.float32), np.array(2.5, np.float32)]),
        (list[NDArray[np.float32] | None], MATRIX[:, 0], [np.array(0.5, np.float32), np.array(2.5, np.float32)]),
        (list[float | NDArray[np.float32]], MATRIX[:, 0], [0.5, 2.5]),
        (list[NDArray[np.float32]], np.array([MATRIX[0], MATRIX[1, :1]], object), [MATRIX[0], MATRIX[1, :1]]),
        (NDArray[np.float32], MATRIX.view(np.matrix), list(MATRIX)),
        (list[Any], MATRIX, list(MATRIX)),
        (list[list[float]], MATRIX, MATRIX.tolist()),
        (list[Sequence[float] | None], MATRIX, MATRIX.tolist()),
        (list[tuple[float, float]], MATRIX, [(0.5, 1.5), (2.5, 3.5)]),
        (list[list[list[int]]], np.arange(4).reshape(2, 1, 2), [[[0, 1]], [[2, 3]]]),
        (list[list[NDArray[np.float32]]], MATRIX[:, None], [[MATRIX[0]], [MATRIX[1]]]),
        (list[list[str]], np.array([["a"], ["b"]]), [["a"], ["b"]]),
    ],
)
async def test_the_rows_of_an_array_become_what_the_contract_says(annotation, results, expected):
    assert repr(await returning(annotation, results[:1]).predict(0)) == repr(expected[0])
    method = definition_of(returning(annotation, results)).methods["predict"]
    codec = compile_method(method, max_depth=8, max_bytes=1000)
    rows = split_results(results, 2, "predict", method.result)
    assert repr([codec.decode_result(codec.encode_result(row)) for row in rows]) == repr(expected)
