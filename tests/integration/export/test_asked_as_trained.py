"""The API, `sample`, the exports and a later run all make the prompts of a run's training."""

import json
import shutil
from pathlib import Path
from unittest.mock import Mock

import gguf
import pytest
from costly_cases import exhaustive
from exporting import Member, as_of_transformers_4
from own_tasks import write_sources
from tiny_checkpoint import TEMPLATE, tiny_model, write_checkpoint
from transformers import AutoTokenizer

from benchmarks.harness.asked_as_trained import reasoning_chat
from p2pdiloco.data.records import Message
from p2pdiloco.export.conventions import OWN_CONVENTIONS_FILE, private_system_message
from p2pdiloco.learn.loss import target_loss
from p2pdiloco.models.memory.fit import CPU_MICRO_BATCH_TOKENS, Device, Preferences
from p2pdiloco.models.memory.ladder import plan_fit
from p2pdiloco.recipes import fine_tuning, with_defaults
from p2pdiloco.spec import AdapterSpec, DataSpec, RunSpec
from p2pdiloco.spec.files import RunFiles, listed
from p2pdiloco.tasks import open_task
from p2pdiloco.tasks.base import Task
from p2pdiloco.tasks.rl.rules import rulebook_of
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.owner.preflight.build import build_run
from p2pdiloco_daemon.owner.preflight.inputs import Inputs
from p2pdiloco_daemon.training.rl.worker.detokenizer import detokenizer_of
from p2pdiloco_daemon.training.rl.worker.messages import Submit
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint
from p2pdiloco_daemon.workflows.export.generate import Sampler

BASE = Path("base")
SYSTEM = "Name the tool."
QUESTION: Message = {"role": "user", "content": "Day 7?"}
NAMED = {"prompt_column": "question", "completion_column": "answer"}
PAIRED = {"prompt_column": "question", "chosen_column": "answer", "rejected_column": "worse"}
THINKING = (
    "{% for m in messages %}<turn>{{ m.role }}\n{{ '[]' if m.role == 'assistant' else '' }}"
    "{{ m.content }}<end>\n{% endfor %}{% if add_generation_prompt %}<turn>assistant\n"
    "{{ '[]' if enable_thinking is false else '[' }}{% endif %}"
)


@pytest.fixture(autouse=True)
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_checkpoint(BASE)


def run_on(
    model: Path, columns: dict[str, str] | None = None, task: str | None = None, **keys: object
) -> Member:
    """Signs a run in a folder of its own."""
    root = Path(f"run-{len(list(Path().glob('run-*')))}").absolute()
    root.mkdir()
    rows = ({"question": f"Day {day}?", "answer": "Aye", **(columns or {})} for day in range(20))
    (root / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = DataSpec.model_validate({"source": "files", "paths": ("chats.jsonl",), **keys})
    draft = fine_tuning("a", str(model.absolute()), data, AdapterSpec(), 128)
    return Member(draft.model_copy(update={"task": task}) if task else draft, root)


def export(member: Member, name: str, **options: object) -> Path:
    export_checkpoint(member.directory, member.root / name, evaluates=False, **options)
    return member.root / name


def served(task: Task, *messages: Message) -> str:
    chat = json.dumps({"messages": [*messages, QUESTION], "tools": [], "forced": None})
    return str(task.tokenizer.decode(detokenizer_of(task, None).prompt(Submit(chat=chat)).tokens))


def loaded(folder: Path, template: str | None = None) -> str:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    options = {"add_generation_prompt": True, "tokenize": False, "chat_template": template}
    return str(tokenizer.apply_chat_template([QUESTION], **options))


def learnt(member: Member) -> str:
    """Returns an example up to its answer, with the question that the tests ask."""
    text = member.task.tokenizer.decode(member.task.stored_examples()[0].tokens)
    before, _, rest = text.partition("Day ")
    return f"{before}Day 7{rest.lstrip('0123456789').partition('Aye')[0]}"


@pytest.mark.slow
def test_all_ask_with_the_system_message_and_the_thinking_of_the_data(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (BASE / "chat_template.jinja").write_text(THINKING)
    as_of_transformers_4(BASE)
    member = run_on(BASE, {"system": SYSTEM})
    expected = learnt(member)
    assert SYSTEM in expected and expected.endswith("[]")
    shutil.rmtree(member.task.files.data)
    assert served(member.task) == expected
    own: Message = {"role": "system", "content": "Mine."}
    assert served(member.task, own) == expected.replace(SYSTEM, "Mine.")

    merged, adapter = export(member, "merged"), export(member, "adapter", adapter_only=True)
    in_config = json.loads((merged / "tokenizer_config.json").read_text())["chat_template"]
    assert loaded(merged) == loaded(adapter) == loaded(BASE, in_config) == expected

    converted = export(member, "gguf", gguf="f16")
    fields = gguf.GGUFReader(next(converted.glob("*.gguf"))).fields
    assert loaded(BASE, fields["tokenizer.chat_template"].contents()) == expected
    modelfile = (converted / "Modelfile").read_text()
    assert f'SYSTEM """{SYSTEM}"""' in modelfile
    assert '{{- "<end>\\n<turn>assistant\\n[]" }}\n{{- $begun_answer }}' in modelfile

    asked: list[str] = []
    monkeypatch.setattr(Sampler, "_generate", lambda s, ids, *_: asked.append(s._decode(ids)) or [])
    for flags in ([], ["--system", ""]):
        assert main(["sample", str(merged), "--prompt", "Day 7?", *flags]) == 0
    assert asked == [expected, expected[expected.index("<turn>user") :]]


@pytest.mark.slow
@pytest.mark.parametrize(("source", "task"), [("files", "text"), ("own", "chat")])
def test_the_system_message_of_the_flag_is_used_whatever_the_data(source: str, task: str) -> None:
    member = run_on(BASE, task=task, system=SYSTEM, source=source)
    assert SYSTEM in served(member.task)
    assert loaded(export(member, "out")) == served(member.task)


@pytest.mark.slow
def test_a_later_run_keeps_replaces_or_drops_the_system_message() -> None:
    first = export(run_on(BASE, system=SYSTEM), "out")
    for given, expected in ((None, SYSTEM), ("Other.", "Other."), ("", None)):
        later = run_on(first, system=given)
        assert any(SYSTEM in each for each in later.warnings) == (given is None)
        out = export(later, "out")
        assert learnt(later) == served(later.task) == loaded(out)
        assert learnt(later).startswith(f"<turn>system\n{expected}" if expected else "<turn>user")
        recorded = [path.read_text() for path in out.glob("system_message.txt")]
        assert recorded == ([expected] if expected else [])


@pytest.mark.slow
def test_an_export_of_an_earlier_release_passes_on_its_system_message() -> None:
    (BASE / "system_message.txt").write_text(SYSTEM)
    later = run_on(BASE)
    assert SYSTEM in learnt(later) and learnt(later) == loaded(export(later, "out"))


@pytest.mark.slow
def test_each_of_several_named_templates_gets_the_system_message() -> None:
    (BASE / "additional_chat_templates").mkdir()
    (BASE / "additional_chat_templates/tool_use.jinja").write_text(f"Tools:{TEMPLATE}")
    member = run_on(BASE, system=SYSTEM)
    out = export(member, "out")
    assert (loaded(out), loaded(out, "tool_use")) == (learnt(member), f"Tools:{learnt(member)}")


@pytest.mark.slow
@pytest.mark.parametrize("columns", [exhaustive(NAMED), {}], ids=["named", "recognized"])
def test_a_table_that_was_learnt_as_plain_text_is_asked_so(columns: dict[str, str]) -> None:
    (BASE / "chat_template.jinja").unlink()
    member = run_on(BASE, task="text", system=SYSTEM, **columns)
    out = export(member, "out")
    assert served(member.task) == loaded(out) == learnt(run_on(out)) == f"{SYSTEM}\n\nDay 7?\n\n"
    tokenizer = member.task.tokenizer
    rows = "".join(tokenizer.decode(each.tokens) for each in member.task.stored_examples())
    assert f"<eos>{SYSTEM}\n\nDay " in rows and "?\n\nAye<eos>" in rows


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "keys", "chats"),
    [
        ("text", {"source": "own", **NAMED}, True),
        ("text", {"text_column": "question"}, False),
        exhaustive("dpo", PAIRED, False),
    ],
    ids=["own rows", "documents", "pairs"],
)
def test_only_plain_rows_give_a_model_a_template(
    task: str, keys: dict[str, str], chats: bool
) -> None:
    (BASE / "chat_template.jinja").unlink()
    member = run_on(BASE, {"worse": "Nay"} if task == "dpo" else None, task, **keys)
    assert detokenizer_of(member.task, None).chats == chats


def test_the_card_shows_the_form_of_a_question_of_several_columns() -> None:
    columns = {"prompt_column": ("question", "place"), "completion_column": "answer"}
    member = run_on(BASE, {"place": "Oslo"}, **columns)
    assert "question: Day 7?\nplace: Oslo" in learnt(member)
    assert "\nquestion: ...\nplace: ...\n" in (export(member, "out") / "README.md").read_text()


def test_the_api_gives_a_template_the_date_that_training_and_exports_do() -> None:
    (BASE / "chat_template.jinja").write_text('{{ strftime_now("%Y") }}' + TEMPLATE)
    member = run_on(BASE)
    assert int(served(member.task)[:4]) >= int(learnt(member)[:4]) > 2025


def rl_run(prompt: object, data: dict[str, str], **rl: str) -> Member:
    source = "def reward(completions, **kwargs): return [0.0] * len(completions)"
    write_sources(Path(), source, [{"prompt": prompt}])
    tables = {
        "model": {"checkpoint": "base"},
        "adapter": {},
        "sync": {"num_fragments": 1},
        "data": data,
        "rl": {"code": "rewards.py", "prompts": "prompts.jsonl", **rl},
    }
    return Member(with_defaults(RunSpec.model_validate({"name": "a", **tables})), Path.cwd())


def rolled_out(member: Member, spec: RunSpec, prompt: object, *tools: object) -> str:
    text_format = rulebook_of(spec, "run", 0, Mock(spec=[])).format
    return str(member.task.tokenizer.decode(text_format.opening(Mock(prompt=prompt, tools=tools))))


@pytest.mark.loopback
@pytest.mark.parametrize("is_in_prompts", [True, False], ids=["prompts", "flag"])
def test_an_rl_run_is_asked_with_the_system_message_of_its_rollouts(is_in_prompts: bool) -> None:
    prompt = [{"role": "system", "content": SYSTEM}, QUESTION] if is_in_prompts else [QUESTION]
    member = rl_run(prompt, {} if is_in_prompts else {"system": SYSTEM})
    expected = rolled_out(member, member.task.spec, prompt)
    assert SYSTEM in expected and served(member.task) == loaded(export(member, "out")) == expected


@pytest.mark.loopback
def test_all_nodes_of_an_rl_run_write_tools_and_a_default_system_message_alike() -> None:
    (BASE / "system_message.txt").write_text(SYSTEM)
    member = rl_run([QUESTION], {})
    spec, tool = member.task.spec, {"type": "function", "function": {"name": "add"}}
    assert SYSTEM in rolled_out(member, spec, [QUESTION], tool)


@pytest.mark.loopback
@pytest.mark.parametrize("name", ["text", "line"])
def test_a_system_message_that_rollouts_do_not_get_is_warned_of_and_not_served(name: str) -> None:
    member = rl_run("Day 7?", {"system": SYSTEM}, format=name)
    assert any("data.system) has no effect" in each for each in member.warnings)
    assert SYSTEM not in served(member.task)


def reasoning_run() -> Member:
    """Signs a run on chats of five answers, whose template prints none of their reasoning."""
    # A tree must fit the positions, and in a narrow model its attention would cost too much.
    write_checkpoint(BASE, tiny_model(hidden_size=512, max_position_embeddings=2048))
    root = Path("run").absolute()
    root.mkdir()
    rows = (reasoning_chat(5, 30, str(number)) for number in range(8))
    (root / "chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = DataSpec(source="files", paths=("chats.jsonl",))
    draft = fine_tuning("a", str(BASE.absolute()), data, AdapterSpec(), 512)
    return Member(with_defaults(draft), root)


@pytest.mark.exhaustive
@pytest.mark.slow
def test_a_prefix_tree_is_learnt_and_evaluated_as_its_sequences_are() -> None:
    task = reasoning_run().task
    model = task.model("float32")
    size = task.spec.inner.step_examples
    trees = task.batches("a").next_batch(size)
    sequences = [each for tree in trees for each in tree.sequences()]
    assert len(sequences) == 5 * size
    expected = target_loss(model, sequences).item()
    held_out = [each for tree in task.held_out for each in tree.sequences()]
    score = task.score(model, thorough=True)
    assert score.nats_per_token == pytest.approx(target_loss(model, held_out).item(), rel=1e-5)
    assert score.num_examples == len(task.held_out)

    computed: list[int] = []
    fit = plan_fit(
        task.spec,
        Device(1 << 32, "float32", cpu_threads=1, tree_tokens=task.tree_tokens()),
        Preferences(),
    )
    trainer = task.trainer(model, "a", "cpu", fit)
    start = trainer.cursor
    trainer.steer(0.0, 1)
    trainer.step()  # The first step also probes the model.
    trainer.cursor = start
    embedding = model.get_input_embeddings()
    with embedding.register_forward_hook(lambda _, ids, __: computed.append(ids[0].numel())):
        result = trainer.step()
    assert result.loss == pytest.approx(expected, rel=1e-5)
    assert result.tokens == sum(each.num_targets for each in sequences)
    assert min(len(tree.tokens) for tree in trees) > CPU_MICRO_BATCH_TOKENS
    assert sum(computed) <= sum(len(tree.tokens) for tree in trees)


@pytest.mark.slow
def test_the_answers_of_a_classifier_are_recorded_as_labels() -> None:
    rows = ({"question": f"Day {day}?", "answer": "Aye" if day % 2 else "Nay"} for day in range(20))
    Path("chats.jsonl").write_text("\n".join(map(json.dumps, rows)))
    draft = fine_tuning(
        "a", str(BASE.absolute()), DataSpec(source="files", paths=("chats.jsonl",)), None, 128
    )
    assert Member(draft, Path.cwd()).task.conventions.has_labels
    assert not reasoning_run().task.conventions.has_labels


@pytest.mark.slow
def test_the_owners_peer_remembers_its_private_sample_and_a_peer_without_data_warns() -> None:
    (BASE / "chat_template.jinja").write_text(THINKING)
    member = run_on(BASE, {"system": SYSTEM}, source="own")
    assert not listed(member.spec, OWN_CONVENTIONS_FILE)
    exported = export_checkpoint(member.directory, Path("unaware"), evaluates=False)
    assert any("setting for thinking" in each for each in exported.warnings)

    data = DataSpec(source="own", paths=("chats.jsonl",))
    draft = with_defaults(fine_tuning("a", str(BASE.absolute()), data, AdapterSpec(), 128))
    files = RunFiles.in_directory(Path("owner").absolute())
    Path("owner").mkdir()
    spec = build_run(Inputs(draft, member.root), Path("owner").absolute(), is_kept=True).spec
    shutil.rmtree(files.data)  # The check removes the sample.
    task = open_task(spec, files)
    assert served(task).endswith("[]")
    assert SYSTEM not in served(task)
    assert private_system_message(spec, task.conventions) == SYSTEM
