"""The chat example on its real models, with two nodes of two worker processes, a browser and OpenAI's client."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from importlib.util import find_spec
from types import SimpleNamespace

import pytest
from _commands import ENVIRONMENT, module_serving
from playwright.sync_api import expect, sync_playwright

import rpcnet
import rpcnet.ext.sync
from _browser import require_chromium
from examples.chat_model.chat import MODELS, Chat, Message

PATIENCE = 300
"""A process imports torch and loads a model at its first call."""
API_KEY = "0123456789abcdef"
SMALL, LARGE = MODELS
DOWNLOAD = """
import sys, huggingface_hub
for name in sys.argv[1:]:
    for file in ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"):
        huggingface_hub.hf_hub_download(name, file)
"""


@pytest.fixture(scope="module")
def cluster():
    if not all(map(find_spec, ("torch", "transformers", "openai"))):
        pytest.skip("needs torch, transformers and openai; `make test-torch` runs these tests")
    done = subprocess.run([sys.executable, "-c", DOWNLOAD, *MODELS], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"the models cannot be downloaded: {done.stderr.splitlines()[-1]}")
    with ExitStack() as stack:
        command = ("rpcnet", "run", "examples.chat_model.chat:Chat", "--workers", "2")
        _, seed = stack.enter_context(module_serving(*command))
        _, other = stack.enter_context(module_serving(*command, "--seed", seed))
        security = rpcnet.Security.shared_secret(ENVIRONMENT["RPCNET_SECRET"])
        for address in (seed, other):  # keys move while nodes and processes come up
            with rpcnet.ext.sync.connect(address, security=security, timeout=PATIENCE) as connection:
                admin = connection.stub(rpcnet.Admin)
                while [one["state"] for one in admin.info().statistics["processes"]] != ["ready"] * 2:
                    pass
        client = stack.enter_context(rpcnet.ext.sync.connect_cluster([seed], security=security, timeout=PATIENCE))
        while len(client.call_all_workers(Chat.models, processes="one")) < 2:
            pass
        command = ("uvicorn", "examples.chat_model.web:app", "--port", "0")
        _, web = stack.enter_context(module_serving(*command, RPCNET_SEEDS=seed, CHAT_API_KEY=API_KEY))
        yield SimpleNamespace(client=client, url=f"http://{web}")


@pytest.mark.release
def test_a_browser_chats_from_the_cache_of_one_process_and_goes_on_when_that_is_killed(cluster):
    def turn(question):
        """Return the answer, its process, and the numbers of cached tokens and of all that it has read."""
        page.get_by_label("Message").fill(question)
        page.get_by_role("button").click()
        expect(page.locator(".user").last).to_have_text(question)
        expect(page.get_by_role("button")).to_be_enabled(timeout=PATIENCE * 1000)
        note = page.locator("small").last.inner_text()
        assert note.startswith("process"), note
        return page.locator(".assistant").last.inner_text(), *map(int, re.findall(r"\d+", note))

    chromium, errors = require_chromium(), []
    with sync_playwright() as driver:
        page = driver.chromium.launch(executable_path=chromium).new_page()
        page.on("pageerror", errors.append)
        page.on("dialog", lambda dialog: dialog.accept(API_KEY))
        page.goto(cluster.url)
        page.get_by_label("Model").select_option(SMALL)

        answer, owner, cached, first_prompt = turn("What is the capital of France?")
        assert "Paris" in answer
        assert cached == 0
        answer, process, cached, _ = turn("What is the capital of <b>Italy</b>?")
        assert "Rome" in answer
        assert process == owner
        assert cached > first_prompt

        os.kill(owner, signal.SIGKILL)
        answer, process, cached, _ = turn("What is the capital of Japan?")
        assert "Tokyo" in answer
        assert process != owner
        assert cached == 0
    assert errors == []


@pytest.mark.release
def test_the_client_of_openai_streams_and_hits_the_cache_and_loads_another_model(cluster):
    import openai  # noqa: PLC0415 - the fixture skips without it

    with openai.OpenAI(base_url=f"{cluster.url}/v1", api_key=API_KEY, max_retries=0, timeout=PATIENCE) as client:
        assert [model.id for model in client.models.list()] == list(MODELS)
        complete = client.chat.completions.create
        messages = [{"role": "user", "content": "What is the capital of Spain?"}]
        chunks = list(complete(model=SMALL, messages=messages, stream=True, max_tokens=30))
        answer = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
        assert "Madrid" in answer
        assert len(chunks) > 3
        assert chunks[-1].usage.prompt_tokens_details.cached_tokens == 0

        messages += [{"role": "assistant", "content": answer}, {"role": "user", "content": "Tell me more."}]
        later = complete(model=SMALL, messages=messages, max_completion_tokens=3)
        assert (later.choices[0].finish_reason, later.usage.completion_tokens) == ("length", 3)
        assert later.usage.prompt_tokens_details.cached_tokens > chunks[-1].usage.prompt_tokens

        assert "Madrid" in complete(model=LARGE, messages=messages[:1], max_tokens=12).choices[0].message.content
        with pytest.raises(openai.NotFoundError, match="the models are"):
            complete(model="../secrets", messages=messages)
        with pytest.raises(openai.APIError, match="exceed 2048 tokens"):
            list(complete(model=SMALL, messages=messages, max_tokens=5000, stream=True))


@pytest.mark.release
def test_the_cache_changes_no_answer_when_a_message_is_edited_or_an_answer_is_abandoned(cluster):
    chat = cluster.client.stub(Chat, key="one process for all conversations")

    def ask(conversation, question):
        with chat.reply(conversation, SMALL, [Message("user", question)], 12) as stream:
            tokens = list(stream)
        return "".join(token.text for token in tokens), tokens[0].cached_tokens

    with chat.reply("edited", SMALL, [Message("user", "Name three colours.")]) as stream:
        next(stream)
    ask("edited", "Name three animals.")
    answer, cached = ask("edited", "Name three fruits.")
    assert cached > 0
    assert ask("fresh", "Name three fruits.") == (answer, 0)
