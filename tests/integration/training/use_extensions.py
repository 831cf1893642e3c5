"""Uses the examples that `test_extending.py` has added to a fork in the current directory."""

import json
from pathlib import Path

import torch

from p2pdiloco import RunSpec, build_model, read_spec_file
from p2pdiloco.data.tokenizer import byte_tokenizer, save_tokenizer
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import check_transcript
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.preflight.launch import TrialRequest
from p2pdiloco_daemon.preflight.trial import try_draft


def use_environment() -> None:
    rules = rulebook_of(read_spec_file(Path("sorting.toml")), "run", 0)
    conversation = rules.conversation(0)
    digits = sorted(token for token in conversation.tokens if chr(token).isdigit())
    conversation.answered([Token(token, -0.5, 0) for token in [*digits, ord("\n")]])
    assert len(digits) == 5 and conversation.episode.reward == 1
    assert check_transcript(conversation.episode, rules) is None


def use_task() -> None:
    build_model(RunSpec(name="base").model, 0, 128).save_pretrained("my-model")
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }}: {{ m.content }};{% endfor %}"
        "{% if add_generation_prompt %}assistant: {% endif %}"
    )
    save_tokenizer(tokenizer, Path("my-model"))
    rows = [{"prompt": f"Double {n}", "completion": f"It is {2 * n}"} for n in range(20)]
    Path("chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    draft = read_spec_file(Path("noisy_chat.toml"))
    noisy, plain = (
        try_draft(TrialRequest(draft=each, directory=Path(each.task))).report
        for each in (draft, draft.model_copy(update={"task": "chat"}))
    )
    assert noisy.task == "noisy-chat" and noisy.data == plain.data
    assert noisy.step.loss != plain.step.loss


if __name__ == "__main__":
    torch.manual_seed(0)
    use_environment()
    use_task()
