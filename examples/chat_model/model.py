"""A language model on transformers, which remembers its latest conversations. This file does not use rpcnet."""

import threading
from collections.abc import Iterator
from itertools import takewhile
from typing import Any

MAX_CONVERSATIONS = 16
MAX_TOKENS = 2048
"""The limit for a conversation together with its answer. The cache of SmolLM2-135M takes 46 KB for each token."""
MAX_CHARACTERS = 10 * MAX_TOKENS
"""Longer conversations are refused before they are tokenized, which bounds the time that this takes."""


class TooLong(Exception):
    """The conversation and its answer do not fit into ``MAX_TOKENS``."""


class Model:
    """Downloads a model from Hugging Face the first time, or reads it from a folder, and loads it."""

    def __init__(self, name: str) -> None:
        # Callers import this file through the service, and need none of these packages.
        import transformers  # noqa: PLC0415

        self._tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        self._model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype="float32").requires_grad_(False)  # noqa: FBT003
        self._lock = threading.Lock()
        self._caches: dict[str, tuple[list[int], Any]] = {}
        """For each conversation, the oldest first: the tokens that the model has read, and their attention cache."""

    def generate(
        self, conversation: str, messages: list[dict[str, str]], max_tokens: int
    ) -> Iterator[tuple[str, int, int]]:
        """Generate an answer.

        For each token, yield its text, the length of the prompt, and how much of that was cached.

        Raises:
            TooLong: the conversation must be shortened.
        """
        import torch  # noqa: PLC0415

        tokens = self._tokenize(messages, max_tokens)
        prompt = len(tokens)
        cached, cache = self._take_cache(conversation, tokens)
        read = cached  # How many tokens the model has read.
        said = ""  # The text that has been yielded.
        try:
            for left in reversed(range(max_tokens)):  # `left` is the number of tokens that may still follow
                # The model reads the tokens that its cache lacks. Its most likely next token is taken.
                step = self._model(torch.tensor([tokens[read:]]), cache=cache, logits_to_keep=1)
                read = len(tokens)
                cache = step.cache
                tokens.append(int(step.logits[0, -1].argmax()))
                is_last = tokens[-1] == self._tokenizer.eos_token_id
                text = self._tokenizer.decode(tokens[prompt:], skip_special_tokens=True)
                if left and not is_last:
                    # A character can take several tokens. Until it is complete, it decodes as U+FFFD, so hold it back.
                    text = text.rstrip("\N{REPLACEMENT CHARACTER}")
                yield text[len(said) :], prompt, cached
                said = text
                if is_last:
                    break
        except GeneratorExit:  # the caller has left between two steps, so the cache is whole
            pass
        self._keep_cache(conversation, tokens[:read], cache)

    def _tokenize(self, messages: list[dict[str, str]], max_tokens: int) -> list[int]:
        """Return the tokens of the prompt, or raise ``TooLong``."""
        if sum(len(message["content"]) + 10 for message in messages) <= MAX_CHARACTERS:
            tokens = self._tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
            if len(tokens) + max_tokens <= MAX_TOKENS:
                return list(tokens)
        raise TooLong(f"the conversation and max_tokens together exceed {MAX_TOKENS} tokens")

    def _take_cache(self, conversation: str, tokens: list[int]) -> tuple[int, Any]:
        """Return how many of the tokens a conversation's cache covers, and that cache, cut to this length.

        The cache is removed from the dictionary, so that no other thread changes it meanwhile.
        """
        with self._lock:
            earlier, cache = self._caches.pop(conversation, ([], None))
        # The cache is valid for the tokens with which both the earlier and the new prompt begin.
        pairs = zip(earlier, tokens[:-1], strict=False)  # the last token must be read, to predict the next
        shared = len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
        if not shared:
            return 0, None
        if shared < len(earlier):
            cache.crop(shared - len(earlier))  # a negative number removes that many tokens from the end
        return shared, cache

    def _keep_cache(self, conversation: str, tokens: list[int], cache: Any) -> None:
        """Store the cache of a conversation, and evict the oldest conversation if there are too many."""
        with self._lock:
            self._caches[conversation] = tokens, cache
            if len(self._caches) > MAX_CONVERSATIONS:
                del self._caches[next(iter(self._caches))]
