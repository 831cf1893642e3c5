"""The `openai` package against the real server and worker, with a model that knows a few texts."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Literal

import openai
import pytest
import torch
from anyio.from_thread import start_blocking_portal
from pydantic import BaseModel
from tiny_checkpoint import tiny_model, write_chats, write_checkpoint

from benchmarks.harness.launchers import shared_forkserver
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import fine_tuning
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import DataSpec, RunSpec
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.status.app import build_app, serving_page
from p2pdiloco_daemon.storage.genesis_states import genesis_anchors
from p2pdiloco_daemon.system.processes.forkserver import Forkserver
from p2pdiloco_daemon.training.rl.openai.routes import Completions
from p2pdiloco_daemon.training.rl.worker.messages import Installed
from p2pdiloco_daemon.training.rl.worker.worker import (
    Policy,
    RolloutEvent,
    RolloutOptions,
    running_rollouts,
)

pytestmark = [pytest.mark.loopback, pytest.mark.slow]

USES_COMPLETIONS = pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")
LENGTH = 256
HELLO: Any = [{"role": "user", "content": "Hi"}]
TOOLS: Any = [
    {"type": "function", "function": {"name": "add", "description": "", "parameters": {}}}
]
CALL = '[CALL]add{"x": 1}'
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}"
    "{% for m in messages %}<turn>{{ m.role }}\n{{ m.content }}{% for c in m.tool_calls or [] %}"
    "[CALL]{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}<end>\n{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant\n{% endif %}"
)
GREEDY: Any = {"model": "any", "temperature": 0}


def write_taught_model(folder: Path) -> None:
    tokenizer = load_tokenizer(str(write_checkpoint(folder)))
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    prompter = Prompter(tokenizer, [2])
    called = [*HELLO, prompter.message(f"So.\n{CALL}", TOOLS), {"role": "tool", "content": "2"}]
    lessons = [
        (prompter.chat_prompt(HELLO), "Yes, hé!<end>"),
        (prompter.text_prompt("One"), " two<eos>"),
        (prompter.chat_prompt(HELLO, TOOLS), f"So.\n{CALL}<end>"),
        (prompter.chat_prompt(HELLO, TOOLS), f"{CALL}<end>"),
        (prompter.chat_prompt(called, TOOLS), "2<end>"),
    ]
    tokens, labels = torch.zeros(5, 64, dtype=torch.long), torch.full((5, 64), -100)
    for row, (prompt, text) in enumerate(lessons):
        whole = torch.tensor(prompt + prompter.continuation(text))
        start = len(prompt) + text.startswith(CALL)  # That call is begun for the model.
        tokens[row, : len(whole)], labels[row, start : len(whole)] = whole, whole[start:]
    model = tiny_model()
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    for _ in range(150):
        model(input_ids=tokens, labels=labels).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    model.save_pretrained(folder)


@asynccontextmanager
async def serving(
    spec: RunSpec, directory: Path, forkserver: Forkserver | None
) -> AsyncIterator[str]:
    policy, installed = Policy(7, genesis_anchors(directory, spec)), asyncio.Event()

    def hear(event: RolloutEvent) -> None:
        if isinstance(event, Installed):
            installed.set()

    options = RolloutOptions(
        spec=spec,
        fragments=fragments_of(spec),
        newest=lambda: policy,
        forkserver=forkserver,
        directory=str(directory),
    )
    async with AsyncExitStack() as stack:
        executor, completions = stack.enter_context(ThreadPoolExecutor(1)), Completions()
        worker = await stack.enter_async_context(running_rollouts(options, hear, executor))
        completions.model, completions.rollouts = spec.name, worker
        async with asyncio.timeout(300):
            await installed.wait()
        app = build_app(
            lambda: pytest.fail("no status is read"), "token", complete=completions.handle
        )
        yield await stack.enter_async_context(serving_page(app, 0))


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[openai.OpenAI]:
    folder, forks = tmp_path_factory.mktemp("openai"), shared_forkserver()
    write_taught_model(folder / "base")
    data = DataSpec(source="files", paths=(str(write_chats(folder / "chats.jsonl")),))
    draft = fine_tuning("tiny", str(folder / "base"), data, None, LENGTH)
    spec = build_run(Inputs(draft, folder), folder / "n", is_kept=True).spec
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(serving(spec, folder / "n", forks)) as url,
        openai.OpenAI(base_url=f"{url}v1", api_key="none", max_retries=0) as opened,
    ):
        yield opened


@pytest.mark.essential
def test_the_model_is_listed(client: openai.OpenAI) -> None:
    [model] = client.models.list()
    assert (model.id, model.to_dict()["chats"]) == ("tiny", True)
    assert model.to_dict()["max_model_len"] == LENGTH
    assert client.models.retrieve("tiny") == model


def test_a_chat_ends_at_the_end_token_which_is_not_in_the_text(client: openai.OpenAI) -> None:
    parts: Any = [{"role": "user", "content": [{"type": "text", "text": "Hi"}]}]
    answer = client.chat.completions.create(messages=parts, logprobs=True, **GREEDY)
    [choice] = answer.choices
    assert (choice.message.role, choice.message.content) == ("assistant", "Yes, hé!")
    assert choice.finish_reason == "stop"
    assert len(choice.logprobs.content) == answer.usage.completion_tokens
    assert "".join(each.token for each in choice.logprobs.content).startswith("Yes, h")


def test_a_stream_has_the_same_text_and_its_usage_last(client: openai.OpenAI) -> None:
    *chunks, last = client.chat.completions.create(
        messages=HELLO, stream=True, stream_options={"include_usage": True}, **GREEDY
    )
    assert "".join(chunk.choices[0].delta.content for chunk in chunks) == "Yes, hé!"
    assert [chunk.choices[0].finish_reason for chunk in chunks][-2:] == [None, "stop"]
    whole = client.chat.completions.create(messages=HELLO, **GREEDY)
    assert (last.choices, last.usage) == ([], whole.usage)


def test_a_stop_or_a_limit_ends_a_chat(client: openai.OpenAI) -> None:
    [stopped] = client.chat.completions.create(messages=HELLO, stop=", h", **GREEDY).choices
    assert (stopped.message.content, stopped.finish_reason) == ("Yes", "stop")
    instructed = [{"role": "developer", "content": "Be brief."}, *HELLO]
    cut = client.chat.completions.create(messages=instructed, max_completion_tokens=1, **GREEDY)
    assert (cut.choices[0].finish_reason, cut.usage.completion_tokens) == ("length", 1)


def test_choices_differ_and_a_seed_repeats_them(client: openai.OpenAI) -> None:
    asked: Any = {"model": "", "messages": HELLO, "temperature": 9, "max_tokens": 6, "seed": 1}
    [alone] = client.chat.completions.create(**asked).choices
    first, second = client.chat.completions.create(n=2, **asked).choices
    assert alone == first and first.message != second.message and second.index == 1


def test_a_tool_is_called_and_its_result_is_read(client: openai.OpenAI) -> None:
    [choice] = client.chat.completions.create(messages=HELLO, tools=TOOLS, **GREEDY).choices
    [call] = choice.message.tool_calls
    assert (choice.finish_reason, choice.message.content) == ("tool_calls", "So.")
    assert (call.function.name, json.loads(call.function.arguments)) == ("add", {"x": 1})
    result = {"role": "tool", "tool_call_id": call.id, "content": "2"}
    messages = [*HELLO, choice.message.model_dump(), result]
    [choice] = client.chat.completions.create(messages=messages, tools=TOOLS, **GREEDY).choices
    assert (choice.finish_reason, choice.message.content) == ("stop", "2")


def test_a_streamed_call_never_shows_as_text(client: openai.OpenAI) -> None:
    with client.chat.completions.stream(messages=HELLO, tools=TOOLS, **GREEDY) as stream:
        message = stream.get_final_completion().choices[0].message
    assert (message.role, message.content) == ("assistant", "So.")
    assert [call.function.arguments for call in message.tool_calls or []] == ['{"x": 1}']


def test_tool_choice_begins_a_call_or_hides_the_tools(client: openai.OpenAI) -> None:
    def answer(choice: Any) -> Any:
        asked = {"messages": HELLO, "tools": TOOLS, "tool_choice": choice, **GREEDY}
        return client.chat.completions.create(**asked).choices[0].message

    for forced in ("required", {"type": "function", "function": {"name": "add"}}):
        message = answer(forced)
        assert (message.content, message.tool_calls[0].function.name) == (None, "add")
    assert answer("none").content == "Yes, hé!"


@USES_COMPLETIONS
def test_completions_take_lists_and_nulls(client: openai.OpenAI) -> None:
    unset: Any = dict.fromkeys(["max_tokens", "n", "stream", "stop", "top_p", "echo", "best_of"])
    answer = client.completions.create(
        prompt=["One", "One"], logit_bias={}, logprobs=5, **unset, **GREEDY
    )
    assert [(each.text, each.finish_reason) for each in answer.choices] == [(" two", "stop")] * 2
    assert "".join(answer.choices[0].logprobs.tokens) == " two"
    assert client.completions.create(prompt=[[7, 8]], **GREEDY).usage.prompt_tokens == 2


@USES_COMPLETIONS
def test_an_echoed_text_is_the_sum_of_its_tokens_whatever_its_characters(
    client: openai.OpenAI,
) -> None:
    prompt = " hé 🙂<end>\n" * 8
    answer = client.completions.create(prompt=prompt, echo=True, logprobs=2, max_tokens=0, **GREEDY)
    [choice] = answer.choices
    found = choice.logprobs
    assert choice.text == "".join(found.tokens) == prompt
    assert len(found.tokens) == answer.usage.prompt_tokens == answer.usage.total_tokens
    assert all(map(prompt.startswith, found.tokens, found.text_offset, strict=False))
    assert (found.token_logprobs[0], found.top_logprobs[0]) == (None, None)
    assert max(found.token_logprobs[1:]) < 0


@USES_COMPLETIONS
def test_a_batch_of_token_ids_is_scored_as_it_would_be_generated(client: openai.OpenAI) -> None:
    asked: Any = {"echo": True, "logprobs": 1, **GREEDY}
    [written] = client.completions.create(prompt=[7, 8], max_tokens=3, **asked).choices
    tokens = [7, 8, *written.to_dict()["token_ids"]]
    prompts = [tokens, [*tokens[:-1], tokens[-1] ^ 1]] * 20
    right, wrong, *_ = client.completions.create(prompt=prompts, max_tokens=1, **asked).choices
    scores, tops = right.logprobs.token_logprobs, right.logprobs.top_logprobs
    assert scores[1:-1] == pytest.approx(written.logprobs.token_logprobs[1:], abs=0.05)
    assert scores[2:] == [max(top.values()) for top in tops[2:]]
    assert wrong.logprobs.token_logprobs[-2] < max(wrong.logprobs.top_logprobs[-2].values())


@USES_COMPLETIONS
def test_a_stream_begins_with_its_echo(client: openai.OpenAI) -> None:
    chunks = client.completions.create(prompt="One", echo=True, stream=True, **GREEDY)
    assert "".join(chunk.choices[0].text for chunk in chunks) == "One two"


def test_each_token_of_a_chat_has_its_rivals(client: openai.OpenAI) -> None:
    answer = client.chat.completions.create(
        messages=HELLO, logprobs=True, top_logprobs=20, **GREEDY
    )
    for token in answer.choices[0].logprobs.content:
        best, *rivals = token.top_logprobs
        assert (best.token, best.logprob) == (token.token, token.logprob)
        assert len(rivals) == 19 and all(each.logprob < best.logprob for each in rivals)


class Ticket(BaseModel):
    team: Literal["cards", "billing"]
    is_urgent: bool


def test_a_model_that_knows_no_json_answers_with_valid_objects(client: openai.OpenAI) -> None:
    answer = client.chat.completions.parse(
        model="", messages=HELLO, response_format=Ticket, n=2, temperature=0
    )
    for choice in answer.choices:
        assert isinstance(choice.message.parsed, Ticket) and choice.finish_reason == "stop"


def test_a_forced_call_keeps_to_the_parameters_where_they_can_be_enforced(
    client: openai.OpenAI,
) -> None:
    def arguments(parameters: object) -> str:
        tool: Any = {"type": "function", "function": {"name": "add", "parameters": parameters}}
        asked = {"messages": HELLO, "tools": [tool], "tool_choice": tool, **GREEDY}
        [call] = client.chat.completions.create(**asked).choices[0].message.tool_calls
        return call.function.arguments

    Ticket.model_validate_json(arguments(Ticket.model_json_schema()))
    assert arguments({"not": {}}) == '{"x": 1}'


@pytest.mark.parametrize(
    ("wrong", "parameter", "words"),
    [
        ({"max_tokens": LENGTH}, None, "shorten one of them"),
        ({"response_format": {"type": "json_object", "schema": {"not": {}}}}, None, "enforced"),
        ({"response_format": {"type": "json_object"}, "tools": TOOLS}, None, "cannot call a tool"),
        ({"extra_body": {"min_p": 0.1}}, "min_p", "no other value"),
        ({"tool_choice": "required"}, None, "not among the tools"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "messages", "text"),
    ],
    ids=["too long", "format", "format and tools", "not neutral", "no tools", "image"],
)
def test_the_client_understands_a_refusal(
    client: openai.OpenAI, wrong: dict[str, object], parameter: str | None, words: str
) -> None:
    with pytest.raises(openai.BadRequestError, match=words) as caught:
        client.chat.completions.create(**{"messages": HELLO, **GREEDY, **wrong})
    assert (caught.value.type, caught.value.param) == ("invalid_request_error", parameter)


def test_the_guards_of_the_page_hold(client: openai.OpenAI) -> None:
    with pytest.raises(openai.PermissionDeniedError) as caught:
        client.models.list(extra_headers={"Host": "elsewhere.invalid"})
    assert caught.value.type == "invalid_request_error"
    form = {"Content-Type": "text/plain"}
    with pytest.raises(openai.APIStatusError, match="415"):
        client.chat.completions.create(messages=HELLO, extra_headers=form, **GREEDY)
