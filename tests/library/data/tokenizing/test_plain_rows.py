"""A model that has learnt plain rows is asked with the tokens that those began with."""

import pytest
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import PreTrainedTokenizerBase, PreTrainedTokenizerFast

from p2pdiloco.data.chat.prompt_defaults import PromptDefaults
from p2pdiloco.data.records import Conversation, DataReport, Message
from p2pdiloco.data.tokenizing.examples import TextEncoder
from p2pdiloco.export.conventions import ChatConventions, conventions_of, tokenizer_as_trained
from p2pdiloco.rollout.prompting import Prompter
from p2pdiloco.spec import DataSpec, RunSpec

QUESTION: Message = {"role": "user", "content": "a"}


def with_merge(first: str, second: str) -> Tokenizer:
    names = ["<s>", "</s>", "a", "b", "1", "\n", first, second, first + second]
    vocabulary = {name: index for index, name in enumerate(dict.fromkeys(names))}
    return Tokenizer(models.BPE(vocabulary, [(first, second)]))


def wrapped(rules: Tokenizer) -> PreTrainedTokenizerBase:
    return PreTrainedTokenizerFast(tokenizer_object=rules, bos_token="<s>", eos_token="</s>")


def learnt_and_asked(
    tokenizer: PreTrainedTokenizerBase, *answers: str
) -> tuple[list[list[int]], list[int]]:
    chats = [Conversation([QUESTION, {"role": "assistant", "content": a}], "") for a in answers]
    encoder = TextEncoder(DataSpec(), tokenizer, DataReport())
    examples = list(encoder.examples(encoder.pieces(chats)))
    found = conventions_of(examples, tokenizer, PromptDefaults(), DataReport(), has_rows=True)
    conventions = ChatConventions.model_validate_json(found.model_dump_json())
    asking = tokenizer_as_trained(RunSpec(name="a"), tokenizer, conventions)
    return [each.tokens.tolist() for each in examples], Prompter(asking, ()).chat_prompt([QUESTION])


@pytest.mark.parametrize(
    ("answers", "expected"), [(["b"], "a\n"), (["1"], "a\n\n"), (["b", "1"], "a")], ids=range(3)
)
def test_a_prompt_has_as_much_of_the_empty_line_as_the_answers_allow(
    answers: list[str], expected: str
) -> None:
    rules = with_merge("\u010a", "\u010a")  # a line break, as the byte-level rules write it
    steps = [pre_tokenizers.Digits(), pre_tokenizers.ByteLevel(add_prefix_space=False)]
    rules.pre_tokenizer = pre_tokenizers.Sequence(steps)
    rules.decoder = decoders.ByteLevel()
    tokenizer = wrapped(rules)
    rows, prompt = learnt_and_asked(tokenizer, *answers)
    assert tokenizer.decode(prompt) == expected
    assert all(row[: len(prompt)] == prompt for row in rows)


@pytest.mark.parametrize("scheme", ["first", "always", "never"])
def test_a_prompt_has_the_space_that_rows_have_after_the_start_token(scheme: str) -> None:
    rules = with_merge("\u2581", "a")
    rules.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme=scheme, split=False)
    rules.decoder = decoders.Metaspace(prepend_scheme=scheme)
    rules.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 0)])
    [row], prompt = learnt_and_asked(wrapped(rules), "b")
    assert prompt == row[:-2]
