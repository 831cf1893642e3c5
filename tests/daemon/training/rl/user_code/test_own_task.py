"""A task's code, in its real process."""

import json
import os
import runpy
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import psutil
import pytest
from own_tasks import EXAMPLES, ROWS, pack_task, play, play_group, says, score

from benchmarks.harness.daemons import is_running, wait_until
from p2pdiloco.errors import UserError
from p2pdiloco.tasks.rl.environments import (
    Completion,
    Ended,
    EnvironmentFailed,
    Failed,
    Observed,
    Replied,
)
from p2pdiloco_daemon.training.rl.user_code.task import TOLD_AT_ONCE, OwnTask

pytestmark = pytest.mark.loopback

Opener = Callable[..., OwnTask]

FAULTY = """
import ctypes, os, re, sys

def reward(completions):
    print("noise", flush=True)
    match completions[0]:
        case "hangs": re.match("(a+)+$", "a" * 99 + "b")
        case "raises": 1 / 0
        case "exits": sys.exit(3)
        case "vanishes": os._exit(4)
        case "crashes": ctypes.string_at(0)
        case "eats": bytearray(1 << 30)
        case "inf": return [float("inf")]
        case "huge": return [1e30]
        case "bare": return 1.0
        case "text": return ["1"]
        case "none": return [None]
    return [1]
"""

COUNTING = """
import weakref

calls, living = [], weakref.WeakSet()

class Game:
    def reset(self):
        calls.append("reset")
        living.add(self)
        return "Go"

    def step(self, answer):
        if answer == "calls":
            return None, len(calls), True
        if answer == "living":
            return None, len(living), True
        calls.append(answer)
        return answer.upper(), 0, False
"""


@pytest.fixture
def told() -> list[str]:
    return []


@pytest.fixture
def opened(tmp_path: Path, told: list[str]) -> Iterator[Opener]:
    with ExitStack() as stack:

        def open_one(source: str, rows: tuple[object, ...] = ROWS, **keys: float) -> OwnTask:
            task = OwnTask(*pack_task(tmp_path, source, rows, **keys), tell=told.append)
            return stack.enter_context(closing(task))

        yield open_one


def test_reward_functions_get_the_keywords_of_trl_and_are_summed(opened: Opener) -> None:
    source = """
        from os.path import join

        def exact(prompts, completions, completion_ids, answer, hint, trainer_state, **kwargs):
            assert (prompts, completion_ids, hint) == (["1+1="], [[50, 0]], [None])
            kwargs["log_metric"]("name", 1)
            return [trainer_state.global_step * (c == a) for c, a in zip(completions, answer)]

        async def waited(completions):
            return [0.5]

        def abstains(completions, **kwargs):
            return [None]

        def _private(completions):
            return [100]
    """
    task = opened(source, (*ROWS, {"prompt": "2+2=", "hint": "even"}))
    assert play(task.at_step(3), "2") == Ended(3.5)
    assert play(task, "2") == Ended(0.5)


def test_a_function_gets_its_whole_group_in_one_call(opened: Opener) -> None:
    source = """
        calls = []

        def is_shorter(completions, answer, completion_ids):
            calls.append(completions)
            assert len(calls) == 1 and len(answer) == len(completion_ids) == 4
            return [max(map(len, completions)) - len(each) for each in completions]

        def spoils(completions):
            size = len(completions)
            completions.clear()
            return [None, float("nan"), 0.5, 1e30][:size]

        def sees_all(completions):
            return [len(completions)] * 4
    """
    first, second, third, huge = play_group(opened(source), "a", "aaa", "a", "aa")
    assert [first, second, third] == [Ended(6), Ended(4), Ended(6.5)]
    assert (first.scores, second.scores) == ((2, None, 4), (0, None, 4))
    assert "is beyond" in huge.reason


@pytest.mark.slow
def test_rewards_may_be_random_and_slower_than_a_tool(opened: Opener) -> None:
    source = """
        import os, time

        class Game:
            def reset(self): return "Go"
            def get_reward(self): return int.from_bytes(os.urandom(3))

        def judge(completions, environments):
            assert len({id(each) for each in environments}) == 2
            time.sleep(2.5)
            return [0, 0]
    """
    task = opened(source, (), code_timeout_s=2.0)
    outcomes = play_group(task, "same", "same") + play_group(task, "same", "same")
    assert len({outcome.reward for outcome in outcomes}) > 2


def test_an_error_loses_its_group_and_is_told_once(opened: Opener, told: list[str]) -> None:
    task = opened("def judge(completions): return [1 / len(each) for each in completions]")
    assert all("ZeroDivisionError" in each.reason for each in play_group(task, "a", "", "b"))
    assert play_group(task, "a", "bb") == [Ended(1), Ended(0.5)]
    [text] = told
    assert "lost 3 trajectories" in text


def test_the_mean_of_a_tensor_is_named_as_one_reward_for_a_whole_group(opened: Opener) -> None:
    task = opened("import numpy\ndef judge(completions): return numpy.array(0.5)")
    for outcome in play_group(task, "a", "b"):
        assert "line 2: judge must return a list with one reward for each" in outcome.reason


def test_a_worker_runs_no_code_that_has_only_rewards(opened: Opener, tmp_path: Path) -> None:
    task = opened(FAULTY)
    assert task.begin(0).step(says("exits")) == Ended(0)
    assert not list((tmp_path / "node/task-scratch").iterdir())


def test_closing_the_task_ends_the_wait_for_a_reward(opened: Opener, tmp_path: Path) -> None:
    called = tmp_path / "called"
    task = opened(f"import time\ndef f(completions): open({str(called)!r}, 'w'); time.sleep(999)")
    with ThreadPoolExecutor(1) as thread:
        outcome = thread.submit(play, task, "2")
        wait_until("the call", called.exists)
        task.close()
        assert isinstance(outcome.result(60), Failed)


@pytest.mark.slow
def test_a_fault_costs_one_call_and_names_its_line(opened: Opener, told: list[str]) -> None:
    task = opened(FAULTY, reward_timeout_s=2.0, code_memory_mb=200)
    causes = {
        "hangs": "rewards.py, line 6: it took more than 2 s",
        "raises": "rewards.py, line 7: ZeroDivisionError: division by zero (in reward)",
        "exits": "rewards.py, line 8: SystemExit: 3",
        "vanishes": "rewards.py: its process ended (exit status 4)",
        "crashes": "rewards.py, line 10: its process ended (Segmentation fault",
        "inf": "rewards.py, line 3: reward gave the reward inf",
        "huge": "rewards.py: the reward 1e+30 is beyond",
        "bare": "rewards.py, line 3: reward must return a list",
        "text": "rewards.py, line 3: reward gave the reward '1'",
        "none": "every reward is None or NaN",
    }
    if sys.platform == "linux":
        causes["eats"] = "rewards.py, line 11: it needs more memory"
    for answer, cause in causes.items():
        outcome = play(task, answer)
        assert isinstance(outcome, Failed)
        assert outcome.reason.startswith(cause)
        assert play(task, f"after it {answer}") == Ended(1.0)
    assert len(told) == TOLD_AT_ONCE
    assert causes["hangs"] in told[0]


@pytest.mark.slow
def test_code_that_keeps_hanging_is_not_waited_for_again(opened: Opener, tmp_path: Path) -> None:
    source = f"""
        import time

        def judge(completions):
            print(file=open({str(tmp_path / "calls")!r}, "a"), flush=True)
            time.sleep(60)
    """
    task = opened(source, reward_timeout_s=1.0)
    reasons = {play(task, "2", seed=seed).reason for seed in range(64)}
    assert reasons == {"rewards.py, line 5: it took more than 1 s (rl.reward_timeout_s) (in judge)"}
    assert len((tmp_path / "calls").read_text()) < 8


def test_a_changed_file_is_not_run(opened: Opener, tmp_path: Path) -> None:
    task = opened(FAULTY)
    play(task, "exits")
    (tmp_path / "node/run-files/task/code.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    assert "has been changed" in str(play(task, "2"))
    assert not (tmp_path / "ran").exists()


def test_the_process_has_no_secrets_no_torch_and_a_folder_of_its_own(
    opened: Opener, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "secret")
    source = """
        import os, sys

        def reward(completions):
            assert "HF_TOKEN" not in os.environ and not {"torch", "numpy"} & set(sys.modules)
            assert os.listdir() == [] and os.path.samefile(".", os.path.expanduser("~"))
            open("litter", "w").close()
            return [1]
    """
    task = opened(source)
    assert play(task, "2") == Ended(1.0)
    task.close()
    assert list((tmp_path / "node/task-scratch").iterdir()) == []


@pytest.mark.slow
def test_the_process_and_what_it_has_started_end_with_its_parent(tmp_path: Path) -> None:
    _, code = pack_task(tmp_path, FAULTY + "import subprocess; subprocess.Popen(['sleep', '600'])")
    script = f"""
from pathlib import PosixPath
from p2pdiloco_daemon.training.rl.user_code.code_process import Code, CodeProcess
process = CodeProcess({code!r})
process.start()
process.ask({{"do": "begin", "number": 0, "row": {{"prompt": "x"}}, "global_step": 0}})
process.ask({{"do": "step", "number": 0, "answer": dict(text="hangs", message={{"role": ""}})}})
print(flush=True)
process.ask({{"do": "score", "numbers": [0], "completion_ids": [[]]}})
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        family = psutil.Process(parent.pid).children(recursive=True)
        assert "sleep" in [process.name() for process in family]
        parent.kill()
    wait_until("their end", lambda: not any(map(is_running, family)), 60)


ADOPTING_DAEMON = """
import asyncio, psutil
from p2pdiloco_daemon.system.kernel import adopt_orphans
from p2pdiloco_daemon.system.processes.child import start_child

async def main():
    child = await start_child("the learner", "crashing", 1, 0, None, shares_stderr=True)
    print(await child.process.wait())
    await child.close()

adopt_orphans()
asyncio.run(main())
print(psutil.Process().children())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only there does a daemon adopt orphans")
@pytest.mark.slow
def test_a_crash_of_its_parent_leaves_the_daemon_no_zombie(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, code = pack_task(tmp_path, FAULTY + "import subprocess; subprocess.Popen(['sleep', '600'])")
    (tmp_path / "crashing.py").write_text(f"""
import os
from pathlib import PosixPath
from p2pdiloco_daemon.training.rl.user_code.code_process import Code, CodeProcess
process = CodeProcess({code!r})
process.start()
os._exit(7)
""")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    assert subprocess.check_output([sys.executable, "-c", ADOPTING_DAEMON], text=True) == "7\n[]\n"


def test_replaying_histories_calls_the_code_once_for_each_turn(opened: Opener) -> None:
    task = opened(COUNTING, ())
    for turns in range(1, 21):
        for name in "ab":
            assert play(task, *[name] * turns) == Observed(name.upper())
    assert play(task, *["a"] * 20, "calls") == Ended(2 + 2 * 20)


def test_abandoned_dialogues_are_dropped_and_can_still_go_on(opened: Opener) -> None:
    task = opened(COUNTING, (), num_groups=1, group_size=2)
    for seed in range(30):
        play(task, "a", seed=seed)
    assert play(task, "a", "b", seed=0) == Observed("B")
    assert play(task, "living", seed=30).reward <= 4


def test_a_reset_that_fails_is_an_environment_failure(opened: Opener) -> None:
    task = opened("class Game:\n  def reset(self): raise KeyError(7)\n  def step(self, a): ...", ())
    with pytest.raises(EnvironmentFailed, match=r"rewards\.py, line 2: KeyError: 7"):
        task.begin(0)


@pytest.mark.slow
def test_tools_and_environments_follow_trl(opened: Opener) -> None:
    source = '''
        def add(a: int, b: int) -> int:
            """Adds.

            Args:
                a: One number.
                b: The other.
            """
            return a + b

        class Counter:
            def reset(self, start, **kwargs):
                self.count = start
                return f" From {start}."

            def step(self) -> int:
                """Counts."""
                self.count += 1
                return self.count

            def get_reward(self):
                return self.count

        def turns(completions, environments, **kwargs):
            return [10 * len(completions[0]) + 100 * environments[0].count]

        tools, environment_factory = [add], Counter
    '''
    task = opened(source, ({"prompt": [{"role": "user", "content": "Count."}], "start": 1},))
    dialogue = task.begin(0)
    assert dialogue.prompt == [{"role": "user", "content": "Count. From 1."}]
    assert [tool["function"]["name"] for tool in dialogue.tools] == ["add", "step"]
    calls = {"add": {"a": 2, "b": 3}, "step": {}, "reset": {}}
    message = {
        "role": "assistant",
        "content": "",
        "tool_calls": [{"function": {"name": n, "arguments": a}} for n, a in calls.items()],
    }
    results = {"add": "5", "step": "2", "reset": "{'error': 'Tool reset not found.'}"}
    assert dialogue.step(Completion("", message, (1,))) == Replied(
        [{"role": "tool", "name": name, "content": text} for name, text in results.items()]
    )
    assert dialogue.step(says("2")) == Ended(0)
    assert score(task, dialogue) == [Ended(2 + 10 * 5 + 100 * 2)]


@pytest.mark.exhaustive
@pytest.mark.parametrize(("code", "outcome"), [("import absent", Replied), ("", Failed)])
def test_a_tool_that_lacks_a_package_fails_unless_the_policy_has_asked_for_that(
    opened: Opener, code: str, outcome: type
) -> None:
    source = '''
        def run(code: str) -> None:
            """Runs Python.

            Args:
                code: The program.
            """
            exec(code)
            import absent

        def reward(completions):
            return [0]

        tools = [run]
    '''
    task = opened(source, ({"prompt": [{"role": "user", "content": "Go."}]},))
    call = {"function": {"name": "run", "arguments": {"code": code}}}
    message = {"role": "assistant", "content": "", "tool_calls": [call]}
    assert isinstance(task.begin(0).step(Completion("", message, (1,))), outcome)


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("x = 1", "it has no reward"),
        ("x = 1\ndef f(:", r"rewards\.py, line 2: SyntaxError"),
        ("import not_installed", "line 1: ModuleNotFoundError"),
        ("reward_funcs = ['a/model']", "must be a list of functions"),
        ("def f(completions): ...\nreward_weights = [1, 2]", "each of the 1 reward"),
        ("class A:\n  def reset(self): ...\nclass B(A): ...", "several classes"),
    ],
)
def test_a_file_that_is_no_task_is_refused(tmp_path: Path, source: str, cause: str) -> None:
    with pytest.raises(UserError, match=cause):
        pack_task(tmp_path, source)


def test_training_never_draws_a_held_out_prompt(tmp_path: Path) -> None:
    rows = [{"prompt": f"{n % 200}?", "id": n} for n in range(400)]
    rl, code = pack_task(tmp_path, FAULTY, rows)
    training, held_out = (
        {OwnTask(rl, code, held_out=part).begin(seed).prompt for seed in range(400)}
        for part in (False, True)
    )
    assert len(training) + len(held_out) == len(training | held_out) == 200
    assert 10 <= len(held_out) <= 30


def test_the_example_rewards_are_those_of_a_direct_call(opened: Opener) -> None:
    path = EXAMPLES / "rewards.py"
    lines = subprocess.check_output([sys.executable, path]).splitlines()
    row = json.loads(lines[0])
    task, module = opened(path.read_text(), (row,)), runpy.run_path(str(path))
    batch = {"completions": [[says(row["city"]).message]], "city": [row["city"]], "prompts": [""]}
    assert [function(**batch) for function in module["reward_funcs"]] == [[1.0], [1.0]]
    assert play(task, row["city"]) == Ended(1.2)
    assert play(task, "Oslo or Lima") == Ended(0.2)


def test_the_example_game_is_won_by_bisection_and_scored_when_cut_off(opened: Opener) -> None:
    task, secrets = opened((EXAMPLES / "guessing.py").read_text(), ()), set()
    for seed in range(8):
        dialogue, guess = task.begin(seed), 8
        for change in (4, 2, 1, 0):
            if isinstance(outcome := dialogue.step(says(str(guess))), Ended):
                break
            guess += change if "above" in outcome.text else -change
        assert score(task, dialogue) == [Ended(1.0)]
        secrets.add(guess)
    assert len(secrets) > 1
    dialogue = task.begin(0)
    dialogue.step(says("hm"))
    assert score(task, dialogue) == [Ended(-0.1)]


@pytest.mark.parametrize(
    ("source", "asked"),
    [
        ("", "S\n\nQ\n\nC"),
        (
            "class Game:\n    def reset(self, **row): return '?'\nenvironment_factory = Game",
            "S\n\nQ?",
        ),
    ],
    ids=["rewards", "environment"],
)
def test_the_model_gets_the_whole_question_and_the_code_the_row_of_trl(
    tmp_path: Path, source: str, asked: str
) -> None:
    reward = """
def sees(prompts, completions, system, context, **others):
    assert not any(" " in name for name in others)
    return [prompts[0].rstrip("?") + completions[0] + system[0] + context[0] == "QASC"]
"""
    rows = [{"system": "S", "prompt": "Q", "context": "C"}]
    with closing(OwnTask(*pack_task(tmp_path, reward + source, rows))) as task:
        dialogue = task.begin(0)
        assert dialogue.prompt == asked
        assert play(task, "A") == Ended(1.0)
