"""A request's `chat_template_kwargs` reach the template's own variables, and nothing else."""

import json

import pytest
from pydantic import ValidationError

from p2pdiloco.data.tokenizing.tokenizer import byte_tokenizer
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco_daemon.training.rl.openai.requests import ChatRequest
from p2pdiloco_daemon.training.rl.worker.detokenizer import ModelDetokenizer
from p2pdiloco_daemon.training.rl.worker.messages import Submit

TEMPLATE = "{% for m in messages %}{{ m.content }}\n{% endfor %}{{ mood | default('calm') }}"
TOOLS = [{"type": "function", "function": {"name": "add"}}]


def prompt_with(arguments: object, **others: object) -> str:
    body = {"messages": [{"role": "user", "content": "Hi"}], "chat_template_kwargs": arguments}
    [question] = ChatRequest.model_validate_json(json.dumps(body | others)).questions(seed=0)
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = TEMPLATE
    detokenizer = ModelDetokenizer(prompter=Prompter(tokenizer, ()))
    return bytes(detokenizer.prompt(Submit(chat=question.chat)).tokens).decode()


@pytest.mark.parametrize("tools", [[], TOOLS], ids=["plain", "tools"])
def test_a_variable_reaches_the_template_as_data(tools: list[object]) -> None:
    assert prompt_with({"mood": "{{ 1 + 1 }}"}, tools=tools).endswith("Hi\n{{ 1 + 1 }}")


@pytest.mark.parametrize("arguments", [None, {}, {"mood": None}, {"unread": [1]}], ids=str)
def test_null_and_variables_that_the_template_does_not_read_change_nothing(
    arguments: object,
) -> None:
    assert prompt_with(arguments) == "Hi\ncalm"


@pytest.mark.parametrize(
    "name",
    [
        *("chat_template", "tokenize", "add_generation_prompt", "continue_final_message", "self"),
        *("conversation", "conversations", "messages", "tools", "documents", "tokenizer_kwargs"),
        *("max_length", "eos_token", "raise_exception", "namespace", "range"),
    ],
)
def test_what_the_renderer_sets_is_refused_by_name(name: str) -> None:
    with pytest.raises(ValueError, match=f"chat_template_kwargs: {name} is set by the server"):
        prompt_with({name: "x"})


@pytest.mark.parametrize(
    "arguments",
    [{"mood": "x" * 9000}, dict.fromkeys(map(str, range(2000)), 1), ["mood"]],
    ids=range(3),
)
def test_arguments_that_are_too_large_or_no_object_are_refused(arguments: object) -> None:
    with pytest.raises(ValidationError, match="chat_template_kwargs"):
        prompt_with(arguments)
