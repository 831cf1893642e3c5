"""An owner's task is tried before it is signed, and the signed spec holds its digest."""

from pathlib import Path

import pytest
from own_tasks import play, write_sources
from pydantic import ValidationError
from tiny_checkpoint import tiny_model, write_checkpoint

from p2pdiloco.data.chat.prompt_defaults import defaults_in
from p2pdiloco.errors import UserError
from p2pdiloco.recipes import with_defaults
from p2pdiloco.spec import Manifest, RunSpec
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.rl.environments import Ended
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.draft_check import try_draft
from p2pdiloco_daemon.owner.preflight.launch import CheckRequest, Hardware
from p2pdiloco_daemon.owner.preflight.report import Report
from p2pdiloco_daemon.training.rl.user_code.task import open_rl_task

pytestmark = pytest.mark.loopback

FIRST = Path("first")
NEW = ["new", "spec/run.toml", "--task=rl", "--model=base", "--adapter=lora"]
FILES = ["--code=rewards.py", "--prompts=prompts.jsonl"]
ROWS = [{"prompt": f"{n}+1=", "answer": n + 1} for n in range(50)]
EXACT = """
def exact(completions, answer, trainer_state):
    return [trainer_state.global_step + (c == str(a)) for c, a in zip(completions, answer)]
"""


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(Path("base"))


def check(source: str, rows: list[object] = ROWS) -> tuple[RunSpec, Report]:
    write_sources(Path(), source, rows)
    assert main([*NEW, *FILES]) == 0
    draft = with_defaults(read_spec_file(Path("spec/run.toml")))
    checked = try_draft(CheckRequest(draft=draft, directory=FIRST, base=Path("spec").absolute()))
    return draft.with_genesis(checked.genesis), checked.report


def test_a_checked_run_holds_its_code_and_offers_held_out_tasks() -> None:
    spec, report = check(EXACT)
    assert "\nsource =" not in Path("spec/run.toml").read_text()
    assert spec.code_digest == sha256_of(Path("rewards.py"))
    assert spec.code_digest in "".join(report.lines())
    assert f"exactly {spec.sync.inner_steps} steps apart" in "".join(report.lines())
    assert (report.code.reward_min, report.code.reward_max) == (0, 1)
    assert report.model.num_trained_parameters > 0

    files = RunFiles.in_directory(FIRST)
    with open_rl_task(spec, files, held_out=True) as task:
        at_step = rulebook_of(files.localized(spec), "run", 7, task).task
        assert play(at_step, str(int(task.begin(0).prompt[:-3]) + 1)) == Ended(8.0)

    without_files = spec.genesis.model_copy(update={"manifest": Manifest(task="rl")})
    with pytest.raises(ValidationError, match=r"must list task/code\.py exactly once"):
        spec.with_genesis(without_files)


def test_the_check_holds_the_base_in_4_bits_if_the_run_does() -> None:
    write_sources(Path(), EXACT, ROWS)
    assert main([*NEW, *FILES, "--set=rl.load_in_4bit=true"]) == 0
    draft = with_defaults(read_spec_file(Path("spec/run.toml")))
    request = CheckRequest(draft=draft, directory=FIRST, base=Path("spec").absolute())
    with pytest.raises(UserError, match="take --precision auto"):
        try_draft(request.model_copy(update={"hardware": Hardware(precision="bf16")}))
    report = try_draft(request).report
    assert report.step.precision == "4bit" and not report.advice_on_4bit()
    advising = report.model_copy(update={"machines_in_4bit": report.machines})
    assert "rl.load_in_4bit = true, GPUs of 8 GB or more can join" in "".join(advising.lines())


@pytest.mark.parametrize(
    ("body", "cause"),
    [
        (
            "list(map(float, completions))",
            r"(?s)on the answers ''.*rewards\.py, line 4: ValueError",
        ),
        ("[1]", "one reward for each of its 8 completions"),
        ("[None] * len(completions)", "every reward is None"),
    ],
)
def test_a_reward_that_fails_is_refused(body: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        check(f"import time\nseen = []\ndef reward(completions):\n    return {body}")


@pytest.mark.exhaustive
def test_tools_are_tried_too() -> None:
    write_checkpoint(Path("base"), tiny_model(max_position_embeddings=1024))
    tool = 'def now() -> float:\n    """Tells the time."""\n    return time.time()'
    with pytest.raises(UserError, match=r"not deterministic: with the answer .*'now'"):
        check(f"import time\n{EXACT}\n{tool}\ntools = [now]")


def test_random_and_comparing_rewards_pass_and_what_they_get_otherwise_than_from_trl_is_named() -> (
    None
):
    source = """
import random

def rank(completions, log_metric):
    return [sum(len(c) > len(other) for other in completions) for c in completions]

def noisy(completions):
    return [random.SystemRandom().random() for _ in completions]
"""
    _, report = check(EXACT + source)
    differences = [each.split(", ", 1)[1] for each in report.warnings if "unlike in TRL" in each]
    assert [each.split(" ")[:2] for each in differences] == [
        ["trainer_state", "has"],
        ["log_metric", "and"],
        ["a", "prompt"],
    ]


SCRIPT = """
def brief(completions): return [-len(str(each)) for each in completions]
def main(): GRPOConfig(chat_template_kwargs={"enable_thinking": False})
"""


def test_a_scripts_thinking_switch_reaches_the_rollouts_and_the_export() -> None:
    template = Path("base/chat_template.jinja")
    template.write_text(template.read_text() + "{{ 'off' if enable_thinking is false }}")
    spec, _ = check(SCRIPT, [{"prompt": [{"role": "user", "content": "Hi"}]}])
    files = RunFiles.in_directory(FIRST)
    with open_rl_task(spec, files) as task:
        rules = rulebook_of(files.localized(spec), "run", 0, task)
        assert rules.tokenizer.decode(rules.conversation(0).tokens).endswith("off")
    assert defaults_in(open_task(spec, files).asking_tokenizer).thinking.is_off


def test_a_script_whose_text_prompts_would_become_messages_is_refused() -> None:
    with pytest.raises(UserError, match=r'set rl\.format = "text"'):
        check(SCRIPT)


def test_a_missing_column_is_named() -> None:
    with pytest.raises(UserError, match=r"line 1: exact cannot be called .*'answer'"):
        check(EXACT, [{"prompt": "1+1="}])


def test_prompts_without_room_for_an_answer_are_refused() -> None:
    with pytest.raises(UserError, match="leaves no room"):
        check(EXACT, [{"prompt": "1+" * 200, "answer": 0}])


@pytest.mark.parametrize(
    ("flags", "cause"),
    [([], "needs --model"), (["--code=no.py"], "no such file"), ([*FILES, "--epochs=1"], "epochs")],
)
def test_new_says_what_is_wrong(
    flags: list[str], cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main([*NEW, *flags]) == 2
    assert cause in capsys.readouterr().err
