"""A prompt that cannot fit is refused before all of it is tokenized, since the learner waits."""

import json
import socket
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco_daemon.system.processes.channel import pack
from p2pdiloco_daemon.training.rl.worker import loop
from p2pdiloco_daemon.training.rl.worker.answers import Answers
from p2pdiloco_daemon.training.rl.worker.detokenizer import ModelDetokenizer
from p2pdiloco_daemon.training.rl.worker.messages import Submit

CONTEXT = 40_000


def as_chat(text: str, tools: object = ()) -> Submit:
    messages = [{"role": "user", "content": text}]
    chat = json.dumps({"messages": messages, "tools": tools, "forced": None})
    return Submit(chat=chat, num_tokens_max=1)


QUESTIONS = {
    "text": lambda text: Submit(prompt=text, num_tokens_max=1),
    "chat": as_chat,
    "tools": lambda text: as_chat("", [{"type": "function", "function": {"name": text}}]),
}


def submit(question: Submit) -> tuple[Mock, Mock, int]:
    """Returns the engine, the daemon, and the number of characters that were tokenized."""
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = "{% for m in messages %}{{ m.content }}{% endfor %}"
    prompter = Prompter(tokenizer, ())
    prompter._encode = encode = Mock(wraps=prompter._encode)
    engine, post = Mock(length_max=CONTEXT), Mock()
    Answers(engine, ModelDetokenizer(prompter=prompter), post, 64).submit(question)
    return engine, post, sum(len(call.args[0]) for call in encode.call_args_list)


@pytest.mark.parametrize("kind", QUESTIONS)
def test_a_refusal_costs_about_as_much_as_the_longest_prompt(kind: str) -> None:
    _, post, num_characters = submit(QUESTIONS[kind]("word " * 190_000))
    assert f"maximum context length is {CONTEXT} tokens" in post.call_args.args[0].reason
    assert num_characters < 2 * CONTEXT


@pytest.mark.parametrize("kind", ["text", "chat"])
def test_a_prompt_that_just_fits_is_taken_whole(kind: str) -> None:
    engine, post, _ = submit(QUESTIONS[kind]("w" * (CONTEXT - 1)))
    assert len(engine.submit.call_args.args[0].prompt) == CONTEXT - 1 and not post.called


def test_a_long_text_of_few_tokens_fits() -> None:
    tokenizer = byte_tokenizer()
    tokenizer.add_tokens(["w" * 50])
    assert len(Prompter(tokenizer, ()).text_prompt("w" * 100_000, tokens_max=2000)) == 2000


def test_a_large_request_is_read_in_one_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each further wait would queue for the device behind the learner."""
    monkeypatch.setattr(loop, "IDLE_S", 300.0)
    question = as_chat("word " * 190_000)
    ours, theirs = socket.socketpair()
    with ThreadPoolExecutor(1) as daemon, ours, theirs:
        daemon.submit(ours.sendall, pack(question))
        assert loop.WorkerSocket(theirs).commands(wait=True) == [question]
