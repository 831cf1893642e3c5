"""Uses the examples that `test_extending.py` has installed in the current directory."""

import json
from pathlib import Path

import numpy as np
import torch

from p2pdiloco import RunSpec, build_model, plan_fragments, read_spec_file
from p2pdiloco.data.tokenizer import byte_tokenizer, save_tokenizer
from p2pdiloco.optim.fragment_state import genesis
from p2pdiloco.optim.replica import replica_of
from p2pdiloco.rollout.request import Token
from p2pdiloco.tasks.rl.checks import check_transcript
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.preflight.launch import TrialRequest
from p2pdiloco_daemon.preflight.trial import try_draft

DELTA = np.random.default_rng(0).normal(0, 0.001, 200_003).astype(np.float32)
"""It spans two pieces of a payload, and ends inside a block and inside a byte."""


def merged(spec_file: str, deltas: list[np.ndarray]) -> np.ndarray:
    """Returns the outer gradient that a replica applies, which is its first momentum."""
    replica = replica_of(read_spec_file(Path(spec_file)), plan_fragments({"w": DELTA.shape}, 1, ()))
    replica.put(genesis(0, np.zeros_like(DELTA)))
    sent = [replica.encode_outer_gradient(0, 0, -delta) for delta in deltas]
    payload = replica.merge(0, [(replica.check_contribution(0, each), 1.0) for each in sent])
    assert len(payload) <= replica.payload_bytes_max(0)
    return replica.apply(0, 1, payload).momentum


def use_merge_rule() -> None:
    result = merged("median.toml", [DELTA, 2 * DELTA, -50 * DELTA])
    np.testing.assert_allclose(result, DELTA, atol=1e-4)


def use_codec() -> None:
    result = merged("sign.toml", [DELTA, 3 * DELTA])
    np.testing.assert_allclose(result, 2 * np.abs(DELTA).mean() * np.sign(DELTA), rtol=0.3)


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
    use_merge_rule()
    use_codec()
    use_environment()
    use_task()
