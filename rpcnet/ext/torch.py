"""PyTorch tensors as arguments and results (needs torch and numpy).

Importing this module registers ``torch.Tensor``: ``from rpcnet.ext.torch import Tensor``. A tensor must be dense and in
main memory. It arrives with its elements, type and shape, but without gradients.

Quantized and 8-bit float types are rejected. A result is always copied. The annotation ``Tensor`` does not specify a
dtype, so numbers from JSON arrive as ``float64`` or ``int64``.
"""

from __future__ import annotations

from typing import Any, TypedDict

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

import rpcnet

__all__ = ["Tensor"]


class BFloat16(TypedDict):
    """The bits of a bfloat16 tensor. Neither numpy nor CBOR has that type."""

    bfloat16: NDArray[np.uint16]


def _encode(tensor: Tensor) -> NDArray[Any] | BFloat16:
    if tensor.device.type != "cpu":
        raise ValueError(f"it is on the device {tensor.device}; pass tensor.cpu()")
    if tensor.layout is not torch.strided:
        raise ValueError("it is not dense; pass tensor.to_dense()")
    # `numpy()` refuses a tensor with gradients, or with a conjugation or negation that torch has put off.
    tensor = tensor.detach().resolve_conj().resolve_neg()
    if tensor.dtype is torch.bfloat16:
        return BFloat16(bfloat16=tensor.view(torch.int16).numpy().view(np.uint16))
    array: NDArray[Any] = tensor.numpy()
    return array


def _decode(sent: NDArray[Any] | BFloat16) -> Tensor:
    if isinstance(sent, dict):
        return torch.from_numpy(_in_native_order(sent["bfloat16"]).view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(_in_native_order(sent))


def _in_native_order(array: NDArray[Any]) -> NDArray[Any]:
    """Return an array in this machine's byte order, which is the only order that torch accepts."""
    return array.astype(array.dtype.newbyteorder("="), copy=False)


rpcnet.register_type(Tensor, sent_as=np.ndarray | BFloat16, encode=_encode, decode=_decode)
