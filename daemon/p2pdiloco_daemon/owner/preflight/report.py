"""The report of the preflight check: the models of its JSON, and its rendering as text.

The preflight check builds a run and takes a test step before the owner signs it. `assessment.py`
fills in the `Report`, partly with the `*_of` functions here. `check --json` prints it as it is, and
`Report.lines` gives the text, whose sections the private functions below render.

Besides facts about the model and the data, the report predicts what a node needs, what merges cost
on several uplinks, and whether a group of members would finish sooner than one of them alone.
"""

import json
from collections.abc import Callable, Iterable

from pydantic import BaseModel
from rich.filesize import decimal

from p2pdiloco.data.paths import shown
from p2pdiloco.data.records import DataReport
from p2pdiloco.data.sharding.held_out import ALL_TRAINED
from p2pdiloco.display import duration, rough_duration
from p2pdiloco.models.memory.capacity import FreeMemory
from p2pdiloco.models.memory.fit import USABLE_SHARE, Precision
from p2pdiloco.planning.gain import rounded_down
from p2pdiloco.spec import GenesisSpec, RunSpec
from p2pdiloco.spec.task import task_traits
from p2pdiloco.strategies.gossip.settings import blocking_mix
from p2pdiloco_daemon.owner.preflight.forecast import MergeCost, TimeForecast, adapts
from p2pdiloco_daemon.owner.preflight.machines import Admission, gpus_that_join
from p2pdiloco_daemon.status.figures import plural
from p2pdiloco_daemon.storage.write_budget import BYTES_PER_DAY
from p2pdiloco_daemon.training.code_facts import CodeFacts
from p2pdiloco_daemon.training.memory.estimates import (
    plan_write_cache,
    save_period_s,
    scratch_bytes,
)

Mark = Callable[[str], str]

GOSSIP_LACKS = "no robust merges and no `rollback`: one bad member can spoil the model"
CLASSES_SHOWN = 12
"""The most classes that the text lists. `check --json` lists all of them."""


class ModelFacts(BaseModel):
    source: str
    architecture: str
    num_trained_parameters: int
    num_frozen_parameters: int
    vocabulary_size: int | None
    """The number of the tokenizer's tokens, or None for an image classifier."""
    logit_difference: float | None
    """How much the logits of the original model differ from those of the model that a node
    rebuilds. It is None if this machine cannot hold the model."""


class DataFacts(BaseModel):
    """Facts about the run's data, as it was written to shards."""

    files: DataReport
    num_examples: int
    num_held_out: int
    num_tokens: int
    num_targets: int
    """The tokens on which the loss is computed."""
    num_shards: int
    sample: str
    """The first example, as the model sees it."""
    sample_targets: str
    """The part of the first example on which the loss is computed."""
    sample_prompt: str = ""
    """The part of the first example that comes before its first target."""
    sample_rejected: str = ""
    """The rejected answer, if the first example is a preference pair."""
    validation_files: DataReport | None = None
    """The report on `data.eval_paths` or on the data's test rows, if those are held out."""
    validation_name: str = "data.eval_paths"
    """What messages call those rows."""
    num_validation: int = 0
    """The examples in those files, of which only a sample may be held out."""
    num_copies: int = 0
    """The examples that are left out because they repeat a held-out one."""
    num_rows: int = 0
    """The training examples of text or chats, if all pieces of a split chat count as one."""
    num_held_out_rows: int = 0
    """The held-out examples, counted in the same way."""
    classes: dict[str, int] = {}
    """The number of examples of each class, held-out ones included, if the run classifies text."""


class ImageFacts(BaseModel):
    """Facts about a vision run. Its `DataFacts` count each image as one example and one token."""

    classes: dict[str, int]
    """The number of training images of each class, in the order of the model's outputs."""
    height: int
    width: int
    augment: str
    keeps_head: bool
    """Whether the checkpoint's head is kept, because it has these classes already."""


class StepFacts(BaseModel):
    """The result of the test step, which trains on a few examples, cut short if they are long."""

    loss: float
    step_s: float
    """The time of the step, scaled to a whole batch of the data's usual examples."""
    device: str
    precision: Precision
    overhead_s: float = 0.0
    """The part of `step_s` that does not depend on the size of the batch. It is measured only in a
    run whose members choose their batch by it."""
    num_threads: int | None = None
    """The CPU threads of the step, which are those of the owner's node. It is None on a GPU."""

    def line(self) -> str:
        where = plural(self.num_threads, "CPU thread") if self.num_threads else self.device
        time = duration(self.step_s) if self.step_s < 60 else rough_duration(self.step_s)
        return f"loss {self.loss:.3f}; about {time} on {where} here, in {self.precision}"


class LengthFacts(BaseModel):
    """The length of the run's examples, and the length that this machine can train, in tokens."""

    longest: int
    trainable: int | None
    """This is 0 if no length fits, and None if the limit is far beyond `longest`."""
    chosen: int | None = None
    """The value to which `data.sequence_length` was lowered so that the run fits, if it was."""

    def line(self) -> str:
        if self.trainable is None:
            return f"examples of up to {self.longest:,} tokens fit here easily"
        if not self.trainable:
            return "this machine is too small for examples of any length"
        return f"examples have up to {self.longest:,} tokens, and {self.trainable:,} fit here"


class Writes(BaseModel):
    """How much a node writes to its disk."""

    budget_bytes_per_day: int
    memory_bytes: int
    """The extra free memory that a node needs in order to stay within the budget."""
    save_period_s: float
    """The time between two saves of the model, if the budget has no room for every merge."""
    scratch_bytes: int
    """What a node without spare memory writes in each period, beside merges and snapshots."""

    def lines(self) -> list[str]:
        budget = decimal(self.budget_bytes_per_day)
        memory = decimal(self.memory_bytes)
        period = duration(self.save_period_s)
        scratch = f", and up to {decimal(self.scratch_bytes)} of scratch files in each period"
        return [
            f"writes: at most {budget} a day, if {memory} more of memory are free",
            f"a crash of all nodes can then lose {period} of training; `--writes` sets the limit",
            f"with less memory it writes every merge{scratch if self.scratch_bytes else ''}",
        ]


class NodeNeeds(BaseModel):
    """The memory, disk space and download that a node without a GPU needs."""

    memory_bytes: int
    memory_bytes_min: int
    disk_bytes: int
    download_bytes: int
    """The download that precedes the first step."""
    writes: Writes


class Mixing(BaseModel):
    """How a run that gossips mixes parameters."""

    topology: str
    codec: str
    has_outer_gradients: bool
    """Whether the run mixes outer gradients too. Only then do `Method.codec` and
    `Method.merge_rule` apply."""


class Method(BaseModel):
    """The run's strategy, optimizer, codec and merge settings."""

    optimizer: str
    codec: str
    density: float | None
    """The share of the values that a sparse codec sends, or None for another codec."""
    merge_rule: str
    adaptive: bool
    """Whether the rounds adapt to the members' links and step times."""
    keep_in_flight: float
    """The share that a learner keeps of what it has trained while a merge was under way."""
    autoscales: bool = False
    """Whether the batch, the learning rates and the outer step follow the size of the swarm."""
    strategy: str = "quorum"
    mixing: Mixing | None = None


class EndFacts(BaseModel):
    tokens: int | None
    epoch_tokens: int | None
    """The target tokens in the training data, where that is known."""
    own_epochs: float | None = None
    """The epochs over the members' own data. `tokens` then covers only the owner's sample."""

    def epochs_words(self) -> str:
        """Returns the run's length as in "1.5 epochs". It needs `tokens` and `epoch_tokens`."""
        assert self.tokens is not None and self.epoch_tokens
        return _epochs(_significant(self.tokens / self.epoch_tokens, num_digits=3))


class GgufFacts(BaseModel):
    """What `export --gguf` will need."""

    uses_converter: bool
    """Whether llama.cpp's own converter writes the file."""
    problem: str | None
    """Why the export would fail on this machine, with the commands that install what is missing."""

    def line(self) -> str:
        if self.problem:
            return self.problem
        words = "--gguf, for Ollama, has all it needs"
        if self.uses_converter:
            words += "; llama.cpp's converter takes the model's settings and tokenizer"
        return words


class Report(BaseModel):
    """The output of `check --json`."""

    name: str
    task: str
    sharing: str
    """Who gets to see the data, as a sentence."""
    model: ModelFacts
    data: DataFacts | None
    images: ImageFacts | None = None
    code: CodeFacts | None = None
    """What the test of the owner's own reward code has found, if an RL run has such code."""
    step: StepFacts | None
    """The test step, or None if this machine cannot hold the model."""
    length: LengthFacts | None = None
    """This is None if memory does not follow from a length that the owner can choose."""
    node: NodeNeeds
    machines: list[Admission] = []
    """For each typical kind of machine, whether it could join the run."""
    machines_in_4bit: list[Admission] = []
    """The same with `rl.load_in_4bit`, if the run lacks that key and would gain by it."""
    inner_steps: int
    merges: list[MergeCost]
    """The merges of the expected group on each of several uplinks, if a step was tried."""
    method: Method
    end: EndFacts
    time: TimeForecast | None = None
    """How long `train` takes. It needs an end and a test step on real data, and RL has none."""
    gguf: GgufFacts | None = None
    """What an export as GGUF will need, or None unless the run trains a language model."""
    warnings: list[str]

    def lines(self, mark: Mark = str) -> list[str]:
        """Returns the report as text. Whatever may quote the data passes through `mark`."""
        sections = {
            "verdict": self._verdict_lines(),
            "run": [f"{self.name}, task {self.task}"],
            "model": _model_lines(self.model, self.images),
            "data": [self.sharing, *self._data_lines(mark)],
            "code": _code_lines(self.code) if self.code else [],
            "method": _method_lines(self.method),
            "step": [self.step.line() if self.step else "not tried"],
            "length": [self.length.line()] if self.length else [],
            "a node": _node_lines(self.node),
            "members": _grouped((each.machine, each.words()) for each in self.machines),
            "QLoRA": self.advice_on_4bit(),
            "merges": self._merge_lines(),
            "end": [_end_line(self.end, "images" if self.images else "tokens")],
            "export": [self.gguf.line()] if self.gguf else [],
            "time": self.time.lines() if self.time else [],
            "warning": list(map(mark, self.warnings)),
        }
        rendered = []
        for title, lines in sections.items():
            for index, line in enumerate(lines):
                label = title if index == 0 else ""
                rendered.append(f"{label:9}{line}")
        return rendered

    def _verdict_lines(self) -> list[str]:
        head = "the run can be trained" if self.step else "the run can be signed; no step was tried"
        caveat = f"; see {plural(len(self.warnings), 'warning')} below" if self.warnings else ""
        if self.time and self.time.together.num_members > 1:
            return [head + caveat, self.time.verdict()]
        return [head + caveat]

    def _data_lines(self, mark: Mark) -> list[str]:
        if self.data is None:
            return _prompt_lines(self.code, mark) if self.code else []
        if self.images:
            return _image_lines(self.data, self.images, mark)
        return _text_lines(self.data, mark)

    def advice_on_4bit(self) -> list[str]:
        """Returns a line on what small GPUs would gain by `rl.load_in_4bit`, if anything."""
        machines = self.machines_in_4bit
        if not machines:
            return []
        smallest = next(each for each in machines if each.precision)
        rows = f"the smallest with {plural(smallest.num_rows, 'answer')} at once"
        return [f"with rl.load_in_4bit = true, {gpus_that_join(machines)}, {rows}"]

    def _merge_lines(self) -> list[str]:
        if not self.merges or self.merges[0].num_members == 1:
            return []
        members = f"{self.merges[0].num_members} members like this one"
        if self.method.adaptive:
            return self._adaptive_merge_lines(members)
        return self._fixed_merge_lines(members)

    def _adaptive_merge_lines(self, members: str) -> list[str]:
        # Adaptive rounds may lengthen the period between merges, except in an RL run.
        bound = "exactly" if task_traits(self.task).rolls_out else "at least"
        head = f"{bound} {self.inner_steps} steps apart; with {members}:"
        rows = [(f"{each.uplink_mbit} Mbit/s", _adaptive_words(each)) for each in self.merges]
        return [head, *_grouped(rows)]

    def _fixed_merge_lines(self, members: str) -> list[str]:
        bound = "about" if self.method.density else "up to"
        size = f"{bound} {decimal(self.merges[0].payload_bytes)}"
        return [
            f"each sends {size} every {self.inner_steps} steps; with {members}:",
            *_grouped((f"{each.uplink_mbit} Mbit/s", _fixed_words(each)) for each in self.merges),
        ]


class Checked(BaseModel):
    """The result of a successful preflight check, with which the draft can be signed."""

    genesis: GenesisSpec
    report: Report
    free_before: FreeMemory | None = None
    """If the check's process waits to become the learner, the memory that was free before it."""


def from_chats(num_rows: int, num_examples: int) -> str:
    """Returns a suffix such as " from 20 chats" for a count of examples, if chats were split."""
    return f" from {plural(num_rows, 'chat')}" if 0 < num_rows < num_examples else ""


def method_of(spec: RunSpec) -> Method:
    mixing = Mixing(
        topology=spec.sync.mix,
        codec=spec.sync.mix_wire,
        has_outer_gradients=blocking_mix(spec) is not None,
    )
    return Method(
        strategy=spec.sync.strategy,
        mixing=mixing if spec.sync.gossips else None,
        optimizer=spec.inner.optimizer,
        codec=spec.sync.wire,
        density=spec.sync.density if spec.sync.wire == "sparse" else None,
        merge_rule=spec.sync.merge,
        adaptive=adapts(spec),
        keep_in_flight=spec.sync.keep_in_flight,
        autoscales=spec.rounds.autoscales,
    )


def writes_of(spec: RunSpec) -> Writes:
    return Writes(
        budget_bytes_per_day=BYTES_PER_DAY,
        memory_bytes=round(plan_write_cache(spec).num_bytes / USABLE_SHARE),
        save_period_s=save_period_s(spec),
        scratch_bytes=scratch_bytes(spec),
    )


def end_of(spec: RunSpec) -> EndFacts:
    assert spec.genesis
    return EndFacts(
        tokens=spec.end_tokens,
        epoch_tokens=None if spec.keeps_roster else spec.genesis.epoch_tokens,
        own_epochs=spec.end.epochs if spec.keeps_roster else None,
    )


def sharing_of(spec: RunSpec) -> str:
    """Says in a sentence who gets to see the data."""
    if spec.model.module:
        return "each member's script reads its own; none is sent"
    if spec.rl and not spec.rl.prompts:
        return "there is none to share: the run learns from its own rollouts"
    if spec.data.source == "own":
        return "each member brings its own (join --data FOLDER), which never leaves its machine"
    if spec.data.source == "kjv" and spec.shares_data:
        return "the King James Bible, which is public"
    return "the run carries it: everybody who has an invite can read it"


def _end_line(end: EndFacts, unit: str) -> str:
    if end.own_epochs:
        words = f"after {_epochs(end.own_epochs)} of all members' data, counted as they join"
        return f"{words}; the times below are for your data alone" if end.tokens else words
    if end.tokens is None:
        epoch = f"; an epoch has {end.epoch_tokens:,} {unit}" if end.epoch_tokens else ""
        return f"when you run `p2pdiloco finish`{epoch}"
    words = f"after {end.tokens:,} merged {unit}"
    if end.epoch_tokens is None:
        return words
    return f"{words}: {end.epochs_words()} of {end.epoch_tokens:,}"


def _epochs(count: float) -> str:
    return f"{count:,g} {'epoch' if count == 1 else 'epochs'}"


def _significant(value: float, num_digits: int) -> float:
    return float(f"{value:.{num_digits}g}")


def _method_lines(method: Method) -> list[str]:
    density = None if method.adaptive else method.density  # an adaptive plan chooses the density
    share = f" ({_significant(100 * density, num_digits=2):g} % of the values)" if density else ""
    head = f"strategy {method.strategy}, optimizer {method.optimizer}"
    merge = f"codec {method.codec}{share}, merge {method.merge_rule}"
    mixing = method.mixing
    if mixing:
        lines = [
            head,
            f"nodes mix parameters with partners ({mixing.topology}), codec {mixing.codec}",
        ]
        if mixing.has_outer_gradients:
            lines.append(f"and wait for outer gradients: {merge}")
        lines.append(GOSSIP_LACKS)
    else:
        lines = [f"{head}, {merge}"]
    if method.adaptive:
        lines.append("rounds adapt to the members' links and step times")
    if method.autoscales:
        lines.append("batch, learning rates and outer step follow the size of the swarm")
    elif method.keep_in_flight and not mixing:
        percent = 100 * method.keep_in_flight
        lines.append(f"learners keep {percent:.0f} % of the work done in flight")
    return lines


def _grouped(rows: Iterable[tuple[str, str]]) -> list[str]:
    """Renders (label, text) rows, and joins rows of equal text, as in "GPU of 8, 12 GB: bf16"."""
    labels_by_text: dict[str, list[str]] = {}
    for label, text in rows:
        labels_by_text.setdefault(text, []).append(label)
    return [f"{_joined_label(labels)}: {text}" for text, labels in labels_by_text.items()]


def _joined_label(labels: list[str]) -> str:
    """Joins labels word by word, so that "5 Mbit/s" and "20 Mbit/s" become "5, 20 Mbit/s"."""
    words_by_position = zip(*(label.split() for label in labels), strict=True)
    return " ".join(", ".join(dict.fromkeys(words)) for words in words_by_position)


def _fixed_words(cost: MergeCost) -> str:
    condition = f"sync.inner_steps >= {cost.inner_steps_min}"
    return f"{duration(cost.merge_s)}; at this step time it keeps up if {condition}"


def _adaptive_words(cost: MergeCost) -> str:
    size = decimal(cost.payload_bytes)
    batches = f", taken {cost.batch_factor} at a time" if cost.batch_factor > 1 else ""
    gain = f"; speed-up {rounded_down(cost.speed_up)}" if cost.speed_up else ""
    return f"each contributes about {size} every {cost.inner_steps_min:,} steps{batches}{gain}"


def _model_lines(model: ModelFacts, images: ImageFacts | None) -> list[str]:
    if images:
        head = "its own head" if images.keeps_head else "a new head"
        outputs = f"{head} for {len(images.classes):,} classes"
    else:
        outputs = f"vocabulary of {model.vocabulary_size:,}"
    if model.logit_difference is None:
        rebuilt = "not rebuilt as a node would"
    else:
        rebuilt = f"rebuilt as a node would: logits differ by {model.logit_difference:.2g}"
    trained = model.num_trained_parameters
    frozen = model.num_frozen_parameters
    return [
        f"{model.source} ({model.architecture}), {outputs}",
        f"{trained:,} parameters trained, {frozen:,} frozen; no tensor is missing",
        rebuilt,
    ]


def _class_counts(classes: dict[str, int]) -> str:
    counts = [f"{shown(name)} ({count:,})" for name, count in classes.items()]
    more = f"; and {len(counts) - CLASSES_SHOWN:,} more" if len(counts) > CLASSES_SHOWN else ""
    return "; ".join(counts[:CLASSES_SHOWN]) + more


def _image_lines(data: DataFacts, images: ImageFacts, mark: Mark) -> list[str]:
    return [
        *map(mark, data.files.lines()),
        f"{data.num_examples:,} images to train on, {data.num_held_out:,} held out",
        f"classes: {mark(_class_counts(images.classes))}",
        f"scaled to {images.width} x {images.height} pixels; augmentation: {images.augment}",
    ]


def _text_lines(data: DataFacts, mark: Mark) -> list[str]:
    trained = f"{data.num_examples:,} examples{from_chats(data.num_rows, data.num_examples)}"
    held_out = f"{data.num_held_out:,}{from_chats(data.num_held_out_rows, data.num_held_out)}"
    examples = f"{trained} to train on, {held_out} held out"
    roles = data.files.role_line()
    role_lines = [f"columns: {roles}"] if roles else []
    lines = [
        *map(mark, [*data.files.lines(), *role_lines]),
        f"{examples}; {data.num_tokens:,} tokens, loss on {data.num_targets:,}",
        *_held_out_lines(data, mark),
        f"first example: {mark(_quoted(data.sample))}",
    ]
    if data.sample_rejected:
        lines.append(f"chosen: {mark(_quoted(data.sample_targets))}")
        lines.append(f"rejected: {mark(_quoted(data.sample_rejected))}")
    elif data.sample_targets != data.sample:
        lines.append(f"loss on: {mark(_quoted(data.sample_targets))}")
    if data.classes:
        lines.append(f"{len(data.classes):,} classes: {mark(_class_counts(data.classes))}")
    return lines


def _held_out_lines(data: DataFacts, mark: Mark) -> list[str]:
    """Says where the held-out examples come from, unless there is nothing unusual to tell."""
    if not data.num_held_out:
        return [f"{ALL_TRAINED}; --eval-data (data.eval_paths) names files to measure it on"]
    if data.validation_files is None:
        copies = f"left out: {data.num_copies:,} more that repeat held-out ones"
        return [copies] if data.num_copies else []
    count = plural(data.num_validation, "example")
    if data.num_held_out < data.num_validation:
        count = f"an even sample of the {count}"
    return [
        f"held out: {count} in {data.validation_name}, and nothing of the training data",
        *(f"held out: {mark(line)}" for line in data.validation_files.lines()),
    ]


def _prompt_lines(code: CodeFacts, mark: Mark) -> list[str]:
    num_training = code.contents.num_training_rows
    num_held_out = code.contents.num_held_out_rows
    if not num_training:
        return []
    return [
        *map(mark, code.files.lines()),
        f"{num_training:,} prompts to train on, {num_held_out:,} held out",
        f"columns: {shown(', '.join(code.contents.columns)[:400])}",
    ]


def _code_lines(code: CodeFacts) -> list[str]:
    span = f"from {code.reward_min:.3g} to {code.reward_max:.3g}"
    num_tools = len(code.contents.tools)
    tools = f"; {plural(num_tools, 'tool')}" if num_tools else ""
    return [
        f"{shown(code.name)}: rewards from {shown(', '.join(code.contents.rewards))}{tools}",
        f"{code.num_answers} made-up answers got rewards {span}, the same in a second process",
        f"SHA-256 {code.digest}",
    ]


def _node_lines(node: NodeNeeds) -> list[str]:
    memory = decimal(node.memory_bytes)
    least = decimal(node.memory_bytes_min)
    return [
        f"memory: about {memory}, at least {least}, without a GPU",
        f"disk: about {decimal(node.disk_bytes)}",
        *node.writes.lines(),
        f"download before the first step: {decimal(node.download_bytes)}",
    ]


def _quoted(text: str) -> str:
    """Shortens and quotes the text. It is escaped, so that data cannot control the terminal."""
    part = text if len(text) <= 600 else f"{text[:400]} ... {text[-200:]}"
    return json.dumps(part, ensure_ascii=False)
