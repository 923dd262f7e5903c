"""The time to the first token of examples/chat_model, with and without its key, on two nodes of two worker processes.

Run it with ``python benchmarks/models/chat_model.py``; it needs the extra ``chat-model``. Each conversation begins with
a text of about 400 tokens. Conversations with and without the key take turns. The table has the later turns.
"""

from __future__ import annotations

import argparse
import os
import re
import secrets
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import rpcnet
import rpcnet.ext.sync

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))
from examples.chat_model.chat import MODELS, Chat, Message, Token  # noqa: E402 - needs the path

NODES, TURNS = 2, 4


@rpcnet.service
class Compared(Chat):
    """The example, and the same method without its key."""

    @rpcnet.rpc
    def reply_anywhere(self, conversation: str, model: str, messages: list[Message], tokens: int) -> Iterator[Token]:
        yield from self.reply(conversation, model, messages, tokens)


@contextmanager
def node(workers: int, *arguments: str) -> Iterator[str]:
    """Start a node, and yield its address."""
    service = "benchmarks.models.chat_model:Compared"
    command = [sys.executable, "-m", "rpcnet", "run", service, "--workers", str(workers)]
    command += ["--bind", "127.0.0.1:0", *arguments]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield next(found[0] for line in process.stdout or () if (found := re.search(r"127\.0\.0\.1:\d+", line)))
        finally:
            process.terminate()


def turn(method: Any, conversation: str, messages: list[Message]) -> tuple[float, Token]:
    """Add an answer to the messages; return the seconds until its first token, and that token."""
    begun = time.perf_counter()
    with method(conversation, MODELS[0], messages, 8) as stream:
        first = next(stream)
        seconds = time.perf_counter() - begun
        messages.append(Message("assistant", first.text + "".join(token.text for token in stream)))
    return seconds, first


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--conversations", type=int, default=4, help="with the key, and as many without it")
    parser.add_argument("--sentences", type=int, default=32, help="of the text with which a conversation begins")
    parser.add_argument("--workers", type=int, default=2, help="worker processes of each node")
    options = parser.parse_args()
    text = " ".join(f"Shelf {number} has {number * 7 % 23} boxes of tea." for number in range(options.sentences))
    os.environ["RPCNET_SECRET"] = secrets.token_urlsafe(32)
    with ExitStack() as stack:
        seed = stack.enter_context(node(options.workers))
        stack.enter_context(node(options.workers, "--seed", seed))
        chat = stack.enter_context(rpcnet.ext.sync.connect_cluster([seed])).stub(Compared, wait_for_worker=60)
        loaded: set[int] = set()
        while len(loaded) < NODES * options.workers:
            loaded.add(turn(chat.reply, secrets.token_hex(), [Message("user", "Hello")])[1].process)

        methods = {"with the key": chat.reply, "without": chat.reply_anywhere}
        turns: dict[str, list[tuple[float, Token]]] = {name: [] for name in methods}
        for _ in range(options.conversations):
            for name, method in methods.items():
                conversation, messages = secrets.token_hex(), [Message("user", f"{text} Which shelf is empty?")]
                turn(method, conversation, messages)
                for number in range(1, TURNS):
                    messages.append(Message("user", f"How many boxes are on shelf {number}?"))
                    turns[name].append(turn(method, conversation, messages))

    print("| | turns that found a cache | first token, mean | first token, slowest |\n| --- | --- | --- | --- |")
    for name, found in turns.items():
        seconds, hits = [one[0] for one in found], sum(token.cached_tokens > 0 for _, token in found)
        print(f"| {name} | {hits} of {len(found)} | {statistics.mean(seconds):.2f} s | {max(seconds):.2f} s |")


if __name__ == "__main__":
    main()
