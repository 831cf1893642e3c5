"""`sample` decodes as the export or its flags say, and is a chat that a person can use."""

import io
import json
import shutil
import sys
from pathlib import Path

import pytest
import torch
from tiny_checkpoint import tiny_model, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer

from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.workflows.export.generate import Sampler

CHAT = [{"role": "user", "content": "Hi"}]
SETTINGS = {
    **{"do_sample": True, "top_k": 2, "top_p": 0.1, "min_p": 0.9, "temperature": 9.0},
    **{"repetition_penalty": 9.0, "no_repeat_ngram_size": 1, "num_beams": 3, "min_length": 99},
    **{"suppress_tokens": list(range(200)), "eos_token_id": 0},
}


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = write_checkpoint(tmp_path_factory.mktemp("model"), tiny_model())
    (folder / "generation_config.json").write_text(json.dumps(SETTINGS))
    return folder


@pytest.mark.parametrize("temperature", [0, 0.7])
def test_tokens_follow_from_the_logits_and_the_flags_alone(model: Path, temperature: float) -> None:
    plain, tokenizer = (k.from_pretrained(model) for k in (AutoModelForCausalLM, AutoTokenizer))
    tokens = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_dict=False)
    torch.manual_seed(5)
    for _ in range(12):
        logits = plain(torch.tensor([tokens])).logits[:, -1]
        drawn = (
            (logits / temperature).softmax(-1).multinomial(1) if temperature else logits.argmax()
        )
        tokens.append(int(drawn))
    assert Sampler(model, 12, 5, temperature).answer(CHAT) == tokenizer.decode(tokens[-12:])


@pytest.mark.parametrize(
    "settings",
    [
        {"do_sample": False},
        {"do_sample": False, "repetition_penalty": 5.0},
        {"do_sample": True},
        {"do_sample": True, "temperature": 0.05, "top_k": 9, "top_p": 0.7, "min_p": 0.5},
    ],
)
def test_without_a_flag_the_tokens_are_those_of_transformers(
    tmp_path: Path, settings: dict[str, float]
) -> None:
    folder = write_checkpoint(tmp_path, tiny_model())
    (folder / "generation_config.json").write_text(json.dumps(settings))
    plain, tokenizer = (k.from_pretrained(folder) for k in (AutoModelForCausalLM, AutoTokenizer))
    prompt = tokenizer.apply_chat_template(CHAT, add_generation_prompt=True, return_tensors="pt")
    torch.manual_seed(5)
    tokens = plain.generate(**prompt, max_new_tokens=12)[0, -12:]
    assert Sampler(folder, 12, 5).answer(CHAT) == tokenizer.decode(tokens)


def test_a_seed_repeats_a_chat_but_not_each_turn(model: Path) -> None:
    samplers = [Sampler(model, 8, seed, temperature=0.8) for seed in (0, 0, 1)]
    first, again, other = ([each.answer(CHAT), each.answer(CHAT)] for each in samplers)
    assert first == again and len({*first, *other}) == 4


@pytest.mark.parametrize(
    ("flags", "notice"),
    [
        (["--tokens", "3"], "--tokens 3"),
        (["--tokens", "30"], "the model's 24 positions"),
        (["--tokens", "30", "--raw"], "--tokens 30"),
    ],
)
def test_a_cut_answer_is_told_beside_the_text(
    model: Path, tmp_path: Path, flags: list[str], notice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    short = shutil.copytree(model, tmp_path / "short")
    tiny_model("gpt2", max_position_embeddings=24).save_pretrained(short)
    assert main(["sample", str(short), "--prompt", "Hi", "--temperature", "0", *flags]) == 0
    said = capsys.readouterr()
    assert f"[cut off by {notice}]" in said.err and "cut off" not in said.out


def test_a_typed_chat_has_line_editing_and_goes_on_after_ctrl_c(
    model: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answer(_: Sampler, messages: list[dict[str, str]]) -> str:
        if messages[-1]["content"] == "two":
            raise KeyboardInterrupt
        return "+".join(message["content"] for message in messages)

    monkeypatch.setattr(Sampler, "answer", answer)
    monkeypatch.setattr(sys, "stdin", io.StringIO("one\ntwo\nthree\n"))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
    monkeypatch.delitem(sys.modules, "readline", raising=False)
    assert main(["sample", str(model)]) == 0
    assert "> one+one+three\n" in capsys.readouterr().out and "readline" in sys.modules
    assert main(["sample", str(model), "--prompt", "two"]) == 130


@pytest.mark.parametrize(("name", "words"), [(".", "is no exported model"), ("typo", "not exist")])
def test_a_path_without_a_model_is_refused_with_its_cause(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, words: str
) -> None:
    assert main(["sample", str(tmp_path / name)]) == 2
    assert words in capsys.readouterr().err
