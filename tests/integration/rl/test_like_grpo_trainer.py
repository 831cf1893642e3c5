"""One file and the same answers, through `trl.GRPOTrainer` and through a run."""

import copy
import json
import math
import runpy
from pathlib import Path
from typing import Any

import pytest
import torch
from own_tasks import write_sources
from rl_builders import token_logprobs
from tiny_checkpoint import tiny_model, write_checkpoint

from benchmarks.harness.rl.response_template import RESPONSE_TEMPLATE
from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco.models.adapters import add_adapter
from p2pdiloco.models.checkpoint import load_checkpoint
from p2pdiloco.models.presets import trained_parameters
from p2pdiloco.optim.fragments import fragments_of
from p2pdiloco.recipes import with_defaults
from p2pdiloco.rollout.request import Token
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.episodes import Episode
from p2pdiloco.tasks.rl.loop import RlLoop
from p2pdiloco.tasks.rl.packing import select
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco.tasks.rl.scoring import score_episodes
from p2pdiloco.tasks.rl.shares import Shares
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest
from p2pdiloco_daemon.training.rl.user_code.task import open_rl_task
from p2pdiloco_daemon.workflows.demo.warm_start import CHAT_TEMPLATE

pytestmark = [pytest.mark.loopback, pytest.mark.filterwarnings("ignore:::torch.utils.data")]

SCRIPT = '''
import json

def correct(prompts, completions, completion_ids, answer, hint, **kwargs):
    with open({log!r}, "a") as log:
        for given in zip(prompts, completions, answer, hint, completion_ids):
            print(json.dumps(given), file=log)
    return [float(c[-1]["content"] == a) for c, a in zip(completions, answer)]

async def brief(completions, **kwargs):
    return [1 / len(c) if c[-1]["content"].isdigit() else None for c in completions]

def unused(completions, **kwargs):
    return [len(str(c)) for c in completions]

def add(a: int, b: int) -> int:
    """Adds.

    Args:
        a: One number.
        b: The other.
    """
    return a + b

def main(trainer, settings, **others):
    from trl import GRPOConfig

    rewards = [correct, brief]
    config = GRPOConfig(reward_weights=[2.0, 0.5], **settings)
    return trainer(reward_funcs=rewards, tools={tools}, args=config, **others)
'''
ROW = {"prompt": [{"role": "user", "content": "1+1?"}], "answer": "2", "hint": None}
CALL, WRONG_CALL = '@add {"a": 1, "b": 1}', '@add {"a": 1}'
GROUP, RATE = 4, 1e-3
ANSWERS = {
    "None": [["2"], ["3"], ["two"], ["<turn>2"], *[["7"]] * GROUP],
    "[add]": [[CALL, "2"], [WRONG_CALL, "3"], [CALL, CALL], ["2"], *[["7"]] * GROUP],
}
"""By the script's tools, the turns of each trajectory. The second group has no variance."""


def checked_run(folder: Path, tools: str) -> RunSpec:
    write_checkpoint(folder / "base", tiny_model(max_position_embeddings=512))
    (folder / "base/chat_template.jinja").write_text(CHAT_TEMPLATE.replace("bos_token", "'<turn>'"))
    write_sources(folder, SCRIPT.format(log=str(folder / "log"), tools=tools), [ROW])
    files = {"code": "rewards.py", "prompts": "prompts.jsonl"}
    tables = {
        "model": {"checkpoint": "base"},
        "adapter": {},
        "data": {"sequence_length": 400},
        "inner": {"learning_rate": RATE, "warmup_steps": 0, "clip_norm": 1e3},
        "sync": {"num_fragments": 1},
        "rl": files
        | {"num_groups": 2, "group_size": GROUP, "turns_max": 2, "answer_tokens_max": 40},
    }
    draft = with_defaults(RunSpec.model_validate({"name": "a", **tables}))
    request = CheckRequest(draft=draft, directory=folder / "first", base=folder)
    return draft.with_genesis(try_draft(request).genesis)


def played(rules: RolloutConfig, trajectory: int, turns: list[list[int]], model: Any) -> Episode:
    conversation = rules.conversation(trajectory)
    for answer in turns:
        tokens = torch.tensor([[*conversation.tokens, *answer]])
        logprobs = token_logprobs(model(tokens).logits, tokens, 1.0)[0, -len(answer) :].tolist()
        conversation.answered([Token(*each, 0) for each in zip(answer, logprobs, strict=True)])
    assert conversation.episode
    return conversation.episode


def trained_by_trl(folder: Path, model: Any, tokenizer: Any, episodes: list[Episode]) -> Any:
    from datasets import Dataset
    from trl import GRPOTrainer

    turns = [(e, e.answers[n]) for n in range(2) for e in episodes if n < len(e.answers)]

    class Scripted(GRPOTrainer):
        def _generate_single_turn(self, prompt_ids: Any, *_others: Any, **_keywords: Any) -> Any:
            taken = [turns.pop(0) for _ in prompt_ids]
            assert prompt_ids == [list(e.tokens[: answer.start]) for e, answer in taken]
            return [list(e.tokens[answer.start : answer.end]) for e, answer in taken], None, None

    settings = {
        "output_dir": str(folder / "trl"),
        "max_steps": 1,
        "per_device_train_batch_size": len(episodes),
        "num_generations": GROUP,
        "max_tool_calling_iterations": 1,
        "learning_rate": RATE,
        "max_grad_norm": 1e3,
        "use_cpu": True,
        "bf16": False,
        "save_strategy": "no",
        "report_to": "none",
    }
    trainer = runpy.run_path(str(folder / "rewards.py"))["main"](
        Scripted,
        settings,
        model=model,
        processing_class=tokenizer,
        train_dataset=Dataset.from_list([ROW, ROW]),
    )
    trainer.train()
    return trainer


def logged(folder: Path) -> set[str]:
    lines = (folder / "log").read_text().splitlines()
    (folder / "log").unlink()
    return {json.dumps(json.loads(line), sort_keys=True) for line in lines}


def flat(model: Any) -> torch.Tensor:
    return torch.cat([each.detach().flatten() for each in trained_parameters(model).values()])


@pytest.mark.slow
@pytest.mark.parametrize("tools", ["None", pytest.param("[add]", marks=pytest.mark.exhaustive)])
@pytest.mark.filterwarnings("ignore:Module globals is missing a __spec__")  # `runpy` sets none
def test_arguments_rewards_advantages_and_the_first_update_agree(
    tmp_path: Path, tools: str
) -> None:
    spec, files = checked_run(tmp_path, tools), RunFiles.in_directory(tmp_path / "first")
    (tmp_path / "log").unlink()
    tokenizer, model = (
        load_tokenizer(str(tmp_path / "base")),
        load_checkpoint(str(tmp_path / "base")),
    )
    special, end = "<turn>", tokenizer.eos_token
    tokenizer.response_template = (
        None
        if tools == "None"
        else {
            "defaults": RESPONSE_TEMPLATE["defaults"],
            "start_anchor": f"{special}assistant\n",
            "fields": RESPONSE_TEMPLATE["fields"] | {"content": {"close": end, "content": "text"}},
        }
    )
    theirs = copy.deepcopy(add_adapter(model, spec.adapter, seed=0))
    start = flat(model)

    with open_rl_task(spec, files) as task:
        rules, episodes = rulebook_of(files.localized(spec), "run", 0, task), []
        for trajectory, turns in enumerate(ANSWERS[tools]):
            texts = [turn + end for turn in turns]
            tokens = tokenizer(texts, add_special_tokens=False)["input_ids"]
            episodes.append(played(rules, trajectory, tokens, model))
        groups = [score_episodes(rules, each) for each in (episodes[:GROUP], episodes[GROUP:])]
    episodes = [episode for group in groups for episode in group.episodes]
    given = logged(tmp_path)
    loop = RlLoop(model, Shares(1, GROUP, 0, "dapo"), spec, fragments_of(spec))
    loop.shares.set_version(0)
    loop.shares.add(0, episodes)
    loop.step()
    trainer = trained_by_trl(tmp_path, theirs, tokenizer, episodes)

    assert given == logged(tmp_path)
    pairs = zip(*trainer._logs["rewards"].values(), strict=True)
    rewards = [2 * correct + (0 if math.isnan(brief) else brief / 2) for correct, brief in pairs]
    assert [episode.reward for episode in episodes] == pytest.approx(rewards)
    chosen = select([episodes[:GROUP], episodes[GROUP:]], 0, 0, "dapo").chosen
    unbiased = [each.advantage * math.sqrt(1 - 1 / GROUP) for each in chosen]
    assert list(trainer._logs["advantages"]) == pytest.approx(unbiased + [0] * GROUP, abs=1e-3)
    update, its_update = flat(model) - start, flat(theirs) - start
    assert (update - its_update).norm() < 0.02 * its_update.norm()
