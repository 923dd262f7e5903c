"""The model all-MiniLM-L6-v2 on onnxruntime. This file does not use rpcnet."""

import numpy as np
from numpy.typing import NDArray

REPOSITORY = "Xenova/all-MiniLM-L6-v2"
MAX_TOKENS = 256
MAX_CHARACTERS = 10_000
"""Longer texts are cut before they are tokenized, which bounds the time that this takes."""


class Model:
    """Downloads the model from Hugging Face the first time (90 MB), and loads it."""

    def __init__(self) -> None:
        # Callers import this file through the service, and need none of these packages.
        import onnxruntime  # noqa: PLC0415
        import tokenizers  # noqa: PLC0415
        from huggingface_hub import hf_hub_download  # noqa: PLC0415

        tokenizer = tokenizers.Tokenizer.from_file(hf_hub_download(REPOSITORY, "tokenizer.json"))
        tokenizer.truncation = tokenizers.Truncation(MAX_TOKENS)
        tokenizer.padding = tokenizers.Padding()
        self._tokenizer = tokenizer.compile()
        tokenizers.set_max_threads(1)  # each worker process has one core
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(hf_hub_download(REPOSITORY, "onnx/model.onnx"), options)

    def __call__(self, texts: list[str]) -> NDArray[np.float32]:
        """Return a row for each text: the mean of its tokens' vectors, scaled to length 1."""
        encoded = self._tokenizer.encode_batch([text[:MAX_CHARACTERS] for text in texts])
        ids = np.array([encoding.ids for encoding in encoded], np.int64)
        mask = np.array([encoding.attention_mask for encoding in encoded], np.int64)
        inputs = {"input_ids": ids, "attention_mask": mask, "token_type_ids": np.zeros_like(ids)}
        sums = (self._session.run(None, inputs)[0] * mask[:, :, None]).sum(axis=1)
        return np.asarray(sums / np.linalg.norm(sums, axis=1, keepdims=True), np.float32)
