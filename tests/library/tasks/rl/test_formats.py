"""Conversations with a real tokenizer: chats, end tokens, and environments that fail."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import pytest
from pydantic import JsonValue
from rl_builders import TASKS
from tiny_checkpoint import END_OF_TURN, TEMPLATE, write_checkpoint
from transformers import GenerationConfig, LlamaTokenizer, PreTrainedTokenizerBase

from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.errors import PeerError
from p2pdiloco.learn.text import HubTokenizer
from p2pdiloco.rollout.prompting import Prompter, end_tokens_of
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import RolloutConfig, check_shape
from p2pdiloco.tasks.rl.conversation import Conversation, Limits, Policy
from p2pdiloco.tasks.rl.environments import Completion, Ended, Failed, Observed, Replied
from p2pdiloco.tasks.rl.episodes import pack, unpack
from p2pdiloco.tasks.rl.model_formats import ChatFormat
from p2pdiloco.tasks.rl.packing import select

Result = Observed | Replied | Ended | Failed


@dataclass
class Scripted:
    """A task that gives these results in turn."""

    results: Sequence[Result]
    prompt: str = "Hi"
    tools: Sequence[JsonValue] = ()
    calls: list[JsonValue] = field(default_factory=list)
    heard: list[str] = field(default_factory=list)

    def begin(self, seed: int) -> Scripted:
        self.heard = []
        return self

    def step(self, completion: Completion) -> Result:
        self.heard.append(completion.text)
        self.calls += [call["function"] for call in completion.message.get("tool_calls", [])]
        return self.results[len(self.heard) - 1]

    def truncate(self) -> Ended:
        return Ended(-7.0)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(write_checkpoint(tmp_path_factory.mktemp("model")))


def rules_of(folder: str, task: Scripted, template: str = TEMPLATE) -> RolloutConfig:
    tokenizer = load_tokenizer(folder)
    tokenizer.chat_template = template
    return RolloutConfig(
        tasks=TASKS,
        task=task,
        tokenizer=HubTokenizer(folder),
        policy=Policy(stop_tokens=frozenset({0, END_OF_TURN})),
        limits=Limits(turns_max=2, answer_tokens_max=8, tokens_max=200),
        versions=frozenset({0}),
        format=ChatFormat(Prompter(tokenizer, (0, END_OF_TURN))),
    )


def played(rules: RolloutConfig, *answers: str) -> Conversation:
    conversation = rules.conversation(0)
    for answer in answers:
        conversation.answered([Token(t, -1.0, 0) for t in rules.tokenizer.encode(answer.encode())])
    return conversation


@pytest.mark.parametrize("first", ["a\n\nb<end>", "12345678"])
def test_a_trajectory_reads_as_the_template_writes_it(folder: str, first: str) -> None:
    task = Scripted([Replied([{"role": "tool", "content": "42"}]), Ended(-2.5)])
    rules = rules_of(folder, task)
    episode = played(rules, first, "c<end>").episode
    said = first.removesuffix("<end>")
    assert episode and episode.reward == -2.5 and task.heard == [said, "c"]
    assert rules.tokenizer.decode(episode.tokens) == (
        f"<turn>user\nHi<end>\n<turn>assistant\n{said}<end>\n"
        "<turn>tool\n42<end>\n<turn>assistant\nc<end>"
    )


def test_a_template_that_rewrites_earlier_turns_or_prints_the_date_changes_nothing(
    folder: str,
) -> None:
    content = "{{ m.content if loop.last or m.role != 'assistant' else '...' }}"
    template = "{{ strftime_now('%Y') }}" + TEMPLATE.replace("{{ m.content }}", content)
    rules = rules_of(folder, Scripted([Observed("Go on")]), template)
    assert rules.tokenizer.decode(played(rules, "abc<end>").tokens) == (
        "2025<turn>user\nHi<end>\n<turn>assistant\nabc<end>\n"
        "<turn>user\nGo on<end>\n<turn>assistant\n"
    )


def test_the_task_scores_a_trajectory_that_a_limit_ends(folder: str) -> None:
    rules = rules_of(folder, Scripted([Observed("More")] * 2))
    episode = played(rules, "a<end>", "b<eos>").episode
    assert episode and (episode.reward, episode.is_cut) == (-7.0, True)


def test_a_failure_costs_one_trajectory(folder: str) -> None:
    works, fails = (rules_of(folder, Scripted([r])) for r in (Ended(-1.0), Failed("too slow")))
    good, failed = (unpack(pack(played(each, "a<end>").episode)) for each in (works, fails))
    assert failed.has_failed and not good.has_failed
    selection = select([[good, failed, replace(good, reward=-3.0)]], 0, 1, "dapo")
    assert [each.advantage for each in selection.chosen] == [1.0, -1.0]


def test_a_model_may_choose_a_padding_row_of_its_vocabulary(folder: str) -> None:
    rules = rules_of(folder, Scripted([Ended(0.0)]))
    size, conversation = rules.tokenizer.vocabulary_size, rules.conversation(0)
    conversation.answered([Token(size, -1.0, 0), Token(END_OF_TURN, -1.0, 0)])
    assert conversation.episode
    check_shape(conversation.episode, replace(rules, num_logits=size + 1))
    with pytest.raises(PeerError):
        check_shape(conversation.episode, replace(rules, num_logits=size))


def test_end_tokens_come_from_tokenizer_template_and_generation_settings(folder: str) -> None:
    generation = GenerationConfig(eos_token_id=[7, 99_999])
    assert end_tokens_of(load_tokenizer(folder), generation) == (0, END_OF_TURN, 7)


@pytest.fixture
def spacing() -> PreTrainedTokenizerBase:
    """Puts a space before every text, as Llama 2's does."""
    names = ["<unk>", "<s>", "</s>", "<0x0A>", "▁", "a", "b", "▁a", "▁b"]
    vocabulary = {name: index for index, name in enumerate(names)}
    return LlamaTokenizer(vocab=vocabulary, merges=[("▁", "a"), ("▁", "b")], add_bos_token=True)


def test_text_is_coded_as_it_is_in_context(spacing: PreTrainedTokenizerBase) -> None:
    prompter = Prompter(spacing, [2])
    assert prompter.text_prompt("a") == [1, 7]
    assert prompter.continuation("a b") == [5, 8]
    assert prompter.decode([8, 7, 2]) == " b a"
    assert prompter.line_break_tokens() == {3}


def test_a_dialogue_with_tools_gets_calls_and_answers_them(folder: str) -> None:
    task = Scripted([Replied([{"role": "tool", "content": "42"}])], tools=[{"name": "f"}])
    rules = rules_of(folder, task)
    rules = replace(rules, limits=Limits(turns_max=2, answer_tokens_max=99, tokens_max=999))
    call = '<tool_call>{"name":"f","arguments":{"x":1}}</tool_call>'
    text = rules.tokenizer.decode(played(rules, f"{call}<end>").tokens)
    assert task.calls == [{"name": "f", "arguments": {"x": 1}}]
    assert text.endswith(
        f"{call}<end>\n<turn>user\n<tool_response>\n42\n</tool_response><end>\n<turn>assistant\n"
    )
