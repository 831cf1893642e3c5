"""Packs an owner's RL task before the run is signed, and tests its code on made-up answers.

The owner's code may be a script for TRL's `GRPOTrainer`. The run then takes its rewards and tools
from the arguments that the script passes to TRL. `trl_arguments.py` decides on the others.

An episode begins with a seed. If the task has a file of prompts, the seed selects a row of it.
"""

import ast
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import batched, cycle, islice, product
from typing import NamedTuple

from pydantic import JsonValue

from p2pdiloco.data.chat.rendering import template_marks
from p2pdiloco.data.paths import locate, shown
from p2pdiloco.data.prompts import TaskUse, held_out_prompts, read_prompts, require_whole_questions
from p2pdiloco.data.records import Message
from p2pdiloco.data.sharding.samples import SAMPLE_SIZE
from p2pdiloco.errors import UserError
from p2pdiloco.export.conventions import conventions_of_prompts
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.files import RunFiles, sha256_of
from p2pdiloco.tasks.rl.checks import RolloutConfig
from p2pdiloco.tasks.rl.environments import Completion, Ended, EnvironmentFailed, Failed, Finished
from p2pdiloco.tasks.rl.model_formats import ChatFormat, format_name
from p2pdiloco.tasks.rl.rules import rl_of, rulebook_of
from p2pdiloco_daemon.owner.preflight.workloads.interface import DraftInputs
from p2pdiloco_daemon.owner.trl_arguments import (
    CODE_BYTES_MAX,
    read_script,
    replaced_arguments,
    require_followed,
)
from p2pdiloco_daemon.training.code_facts import CodeFacts, Contents
from p2pdiloco_daemon.training.rl.user_code.code_process import LOAD_S, Code, CodeProcess
from p2pdiloco_daemon.training.rl.user_code.contents import (
    CONTENTS_FILE,
    TRAINING,
    model_prompt,
    read_row,
    write_rows,
)
from p2pdiloco_daemon.training.rl.user_code.task import (
    NO_REWARD,
    OwnTask,
    code_of,
    limited,
)
from p2pdiloco_daemon.training.trl_script import Argument

SCHEMA_MEMORY_MB = 2048
"""Extra memory for making the tools' schemas. That imports transformers, which a member's process
never does."""
TEST_ROWS = 4
TEST_TURNS = 3
TEST_COLUMNS = 3
"""The rows, turns per episode, and columns used as answers in the test. They are few, since the
code may take seconds per answer."""
TEST_ANSWERS = ("", "42", "I am not sure.\nPerhaps it is 7, or “none”?")
"""An untrained policy writes such things. The row's own values are tried too."""
SCORING_S = 30.0
"""No further group is scored in the test after this time, since a judge may need minutes."""
PROMPTS_MEASURED = 64

_ARGUMENTS: dict[str, JsonValue] = {"integer": 1, "number": 1.5, "boolean": True, "array": []}
"""The made-up argument of each JSON type with which tools are called. Other types get "1"."""

_Case = tuple[int, Completion]
"""A seed, and the answer that is given in every turn."""


def write_task(inputs: DraftInputs, files: RunFiles) -> None:
    """Writes the code, its prompts, and a list of its rewards and tools to the run's files."""
    rl = rl_of(inputs.draft)
    files.task.mkdir(parents=True, exist_ok=True)
    files.code.write_bytes(_source(str(rl.code), inputs))
    require_followed(read_script(files.code), inputs.draft)
    code_with_limits = limited(rl, files, sha256_of(files.code))
    contents = inspect_code(code_with_limits, inputs)
    if rl.prompts:
        if locate(rl.prompts, inputs.base) is None:
            raise UserError(f"rl.prompts: {rl.prompts!r:.100} is not a file in {inputs.base}")
        data = inputs.draft.data
        use = TaskUse(
            needs_prompt=not contents.has_environment,
            takes_messages=format_name(rl, inputs.tokenizer) == "chat",
            template=template_marks(inputs.tokenizer),
        )
        if use.needs_prompt:
            require_whole_questions(rl.prompts, data, inputs.base)
        rows = read_prompts(rl.prompts, data, inputs.base, inputs.report, use)
        test_rows = held_out_prompts(rl.prompts, data, inputs.base, use)
        contents = write_rows(rows, files.task, contents, test_rows)
        # Exports need to know the system message that nearly all prompts have, if there is one.
        seeds = _spread_seeds(contents.num_training_rows, SAMPLE_SIZE)
        prompts = [model_prompt(read_row(files.task, TRAINING, seed)) for seed in seeds]
        conventions_of_prompts(prompts).write(files)
    elif not contents.has_environment:
        raise UserError(
            "rl.code has no class whose `reset` makes up prompts; name a file of them in rl.prompts"
        )
    (files.task / CONTENTS_FILE).write_text(contents.model_dump_json(), "utf-8")


def try_task(spec: RunSpec, files: RunFiles, inputs: DraftInputs) -> CodeFacts:
    """Tests the code on made-up answers, and returns what was found.

    Raises UserError if the code fails, or if its tools or its environment reply differently in a
    second process, which gets the same answers in reverse order. Rewards may differ.
    """
    rl = rl_of(spec)
    code = code_of(spec, files)
    try:
        with closing(OwnTask(rl, replace(code, shows_prints=True), tell=_ignore_report)) as task:
            _measure_prompts(spec, task, inputs)
            cases = list(_cases(task, inputs))
            first = [_play(task, case).transcript for case in cases]
            outcomes = _score(task, cases, rl.group_size)
            for difference in _differences(spec, task, code):
                inputs.warnings.append(shown(f"rl.code: unlike in TRL, {difference}"))
        with closing(OwnTask(rl, code, tell=_ignore_report)) as again:
            second = [_play(again, case).transcript for case in reversed(cases)][::-1]
    except EnvironmentFailed as error:
        raise UserError(f"rl.code fails in a preflight check: {error}") from error
    with suppress(OSError):
        files.task_scratch.rmdir()
    for case, one, other in zip(cases, first, second, strict=True):
        _require_same(case, one, other)
    rewards = [outcome.reward for outcome in outcomes if isinstance(outcome, Ended)]
    if not rewards:
        cause = f"for each of {len(outcomes)} answers {NO_REWARD.reason}"
        raise UserError(f"rl.code fails in a preflight check: {cause}")
    return CodeFacts(
        name=code.name,
        digest=code.digest,
        contents=task.contents,
        files=inputs.report,
        num_answers=len(outcomes),
        reward_min=min(rewards),
        reward_max=max(rewards),
    )


def _source(name: str, inputs: DraftInputs) -> bytes:
    path = locate(name, inputs.base)
    if path is None or not path.is_file():
        raise UserError(f"rl.code: {name!r:.100} is not a file in {inputs.base}")
    try:
        with path.open("rb") as file:
            source = file.read(CODE_BYTES_MAX + 1)
    except OSError as error:
        raise UserError(f"rl.code: {shown(path)} cannot be read: {error.strerror}") from error
    if not 0 < len(source) <= CODE_BYTES_MAX:
        raise UserError(
            f"rl.code: {shown(path)} must have between 1 and {CODE_BYTES_MAX:,} bytes; data "
            "belongs in rl.prompts"
        )
    return source


def inspect_code(code: Code, inputs: DraftInputs) -> Contents:
    """Loads the code in a process of its own, and returns the rewards and tools that it has.

    Adds warnings about the parts that the run does not use. Raises UserError if the code cannot be
    loaded, or if loading it would start TRL's trainer.
    """
    script = read_script(code.path)
    _refuse_trainer_at_import(script.arguments)
    roomy = replace(code, memory_mb=code.memory_mb + SCHEMA_MEMORY_MB)
    try:
        with closing(CodeProcess(roomy)) as process:
            process.start()
            reply = process.ask({"do": "describe"}, LOAD_S)
    except EnvironmentFailed as error:
        raise UserError(f"rl.code cannot be used: {error}") from error
    # The first line says what the run uses, and the second names functions that seem forgotten.
    used, _, left_out = str(reply.reply).partition("\n")
    if script.arguments:
        replaced = ", ".join(replaced_arguments(script, rl_of(inputs.draft))) or "none"
        others = f"The run's spec replaces these of TRL's arguments: {replaced}"
        inputs.warnings.append(shown(f"rl.code gives the run {used}. {others}"))
    if left_out:
        inputs.warnings.append(
            f"rl.code has functions that the run does not use: {shown(left_out)}; list them in "
            "`reward_funcs` or `tools`"
        )
    return Contents(rewards=reply.rewards, has_environment=reply.has_environment, tools=reply.tools)


def _refuse_trainer_at_import(trl_arguments: Sequence[Argument]) -> None:
    """Raises UserError if merely importing the script would create TRL's trainer."""
    for argument in trl_arguments:
        # `scope` is the top-level statement around the argument. A plain assignment or call runs
        # at import, unlike the body of a function or of `if __name__ == "__main__":`.
        runs_at_import = isinstance(argument.scope, ast.Assign | ast.Expr)
        if argument.key == "reward_funcs" and runs_at_import:
            raise UserError(
                f"rl.code: line {argument.scope.lineno} would start TRL's trainer on every member; "
                'put it, and the loading of model and data, under `if __name__ == "__main__":`'
            )


def _differences(spec: RunSpec, task: OwnTask, code: Code) -> Iterator[str]:
    """Yields the ways in which this code gets other inputs than TRL would give it.

    Raises UserError if a script for TRL would get other prompts, unless the owner has chosen so.
    """
    source = code.path.read_bytes()
    if b"trainer_state" in source:
        yield "trainer_state has only global_step, which counts merges"
    if b"log_metric" in source or b"log_extra" in source:
        yield "log_metric and log_extra do nothing"
    text_format = _rulebook_at_start(spec, task).format
    prompt = task.row_of(0).get("prompt")
    is_wrapped = isinstance(text_format, ChatFormat) and not (
        text_format.prompter.marks.is_rendered(prompt)
    )
    if is_wrapped and not rl_of(spec).format and isinstance(prompt, str):
        if read_script(code.path).arguments:
            raise UserError(
                "rl.code is a script for TRL, which gives a `prompt` that is text to the model as "
                'it stands; set rl.format = "text" for that, or "chat" to make it a user\'s message'
            )
        yield 'a prompt that is text becomes a user\'s message, unless rl.format = "text"'


def _rulebook_at_start(spec: RunSpec, task: OwnTask) -> RolloutConfig:
    """Returns the rules of the first step. An unsigned run has no id yet, so any text serves."""
    return rulebook_of(spec, run_id="genesis", step=0, task=task)


def _measure_prompts(spec: RunSpec, task: OwnTask, inputs: DraftInputs) -> None:
    """Refuses prompts that the format cannot express, and warns of those that are too long."""
    text_format = _rulebook_at_start(spec, task).format
    assert text_format
    if task.contents.tools and not isinstance(text_format, ChatFormat):
        raise UserError(
            'rl.code has tools, which need a model with a chat template and rl.format = "chat"'
        )
    num_rows = task.contents.num_training_rows
    count = TEST_ROWS if task.contents.has_environment else PROMPTS_MEASURED
    lengths = []
    for seed in _spread_seeds(num_rows, count):
        dialogue = task.begin(seed)
        try:
            lengths.append(len(text_format.opening(dialogue)))
        except ValueError as error:
            raise UserError(
                f"the prompt {dialogue.prompt!r:.200} cannot be used: {error}"
            ) from error
    if min(lengths) >= spec.data.sequence_length:
        raise UserError(
            f"data.sequence_length {spec.data.sequence_length} leaves no room for an answer after "
            f"a prompt of {min(lengths)} tokens or more; raise it, since it limits the prompt and "
            "the answers together"
        )
    num_long = sum(length >= spec.data.sequence_length for length in lengths)
    if num_long:
        inputs.warnings.append(
            f"{num_long} of {len(lengths)} sampled prompts leave no room for an answer within "
            f"data.sequence_length {spec.data.sequence_length}, and are not trained on"
        )


def _spread_seeds(num_rows: int, count: int) -> Sequence[int]:
    """Returns up to `count` seeds, which are the indexes of evenly spaced rows."""
    if not num_rows:  # The environment makes up its prompts, so any seeds will do.
        return range(count)
    return range(0, num_rows, math.ceil(num_rows / count))


def _cases(task: OwnTask, inputs: DraftInputs) -> Iterator[_Case]:
    """Yields the test cases: fixed answers, each row's own values, and calls of each tool."""
    seeds = _spread_seeds(task.contents.num_training_rows, TEST_ROWS)
    for seed in seeds:
        row = task.row_of(seed)
        values = [str(value)[:200] for name, value in row.items() if name != "prompt"]
        for text in dict.fromkeys([*TEST_ANSWERS, *values[:TEST_COLUMNS]]):
            yield seed, _completion(inputs, {"role": "assistant", "content": text})
    for seed, tool in product(seeds[:2], task.contents.tools):
        message: Message = {"role": "assistant", "content": "", "tool_calls": [_call_of(tool)]}
        yield seed, _completion(inputs, message)


def _completion(inputs: DraftInputs, message: Message) -> Completion:
    text = str(message["content"])
    end = inputs.tokenizer.eos_token_id
    tokens = inputs.tokenizer.encode(text, add_special_tokens=False)
    return Completion(text, message, (*tokens, end or 0))


def _call_of(tool: JsonValue) -> JsonValue:
    match tool:
        case {"function": {"name": name, "parameters": {"properties": dict(properties)}}}:
            arguments = {key: _argument(schema) for key, schema in properties.items()}
            return {"type": "function", "function": {"name": name, "arguments": arguments}}
    raise UserError(f"rl.code has a tool without a schema: {tool!r:.200}")


def _argument(schema: JsonValue) -> JsonValue:
    return _ARGUMENTS.get(str(schema.get("type")), "1") if isinstance(schema, dict) else "1"


class _Played(NamedTuple):
    episode: Finished
    transcript: list[object]
    """The prompt, followed by the outcome of each turn."""


def _play(task: OwnTask, case: _Case) -> _Played:
    """Plays one episode, which is cut off after `TEST_TURNS`. Raises UserError if it fails."""
    seed, completion = case
    dialogue = task.begin(seed)
    played: list[object] = [dialogue.prompt]
    while not isinstance(played[-1], Ended | Failed):
        is_over = len(played) > TEST_TURNS
        played.append(dialogue.truncate() if is_over else dialogue.step(completion))
    if isinstance(played[-1], Failed):
        raise _failure([completion], dialogue.prompt, played[-1])
    return _Played(Finished(dialogue, completion.tokens), played)


def _score(task: OwnTask, cases: Sequence[_Case], group_size: int) -> list[Ended | Failed]:
    """Scores the cases in groups as a run would, and repeats answers to fill each group."""
    outcomes: list[Ended | Failed] = []
    deadline = time.monotonic() + SCORING_S
    for seed in dict.fromkeys(seed for seed, _ in cases):
        of_seed = [answer for each, answer in cases if each == seed]
        for answers in batched(of_seed, group_size, strict=False):
            group = [
                _play(task, (seed, each)).episode for each in islice(cycle(answers), group_size)
            ]
            outcomes += task.score(group)
            for outcome in outcomes[-group_size:]:
                if isinstance(outcome, Failed) and outcome is not NO_REWARD:
                    raise _failure(answers, group[0].dialogue.prompt, outcome)
            if time.monotonic() > deadline and any(isinstance(each, Ended) for each in outcomes):
                return outcomes
    return outcomes


def _failure(answers: Sequence[Completion], prompt: object, failed: Failed) -> UserError:
    noun = "answer" if len(answers) == 1 else "answers"
    return UserError(
        f"rl.code fails on the {noun} {', '.join(map(_shown, answers))} to the prompt "
        f"{prompt!r:.200}:\n  {failed.reason}\nit must cope with any answer"
    )


def _require_same(case: _Case, one: list[object], other: list[object]) -> None:
    for first, second in zip(one, other, strict=False):
        if first != second:
            raise UserError(
                f"rl.code is not deterministic: with the answer {_shown(case[1])} it gave "
                f"{first!r:.200} and then {second!r:.200}. A trajectory is played again when "
                "it moves or is scored, so `tools` and an environment may depend only on the row, "
                "the answers and the module `random`. Only rewards may use a clock or the network"
            )


def _shown(completion: Completion) -> str:
    return f"{completion.message.get('tool_calls') or completion.text!r:.200}"


def _ignore_report(_cause: str) -> None:
    """Ignores a report, since the first failure ends the test with its cause."""
