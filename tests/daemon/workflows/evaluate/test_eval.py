"""`p2pdiloco eval` on tiny models, as a member has them, beside transformers' own answers."""

import contextlib
import csv
import io
import json
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import openpyxl
import pytest
import torch
from exporting import Member
from tiny_checkpoint import END_OF_TURN, tiny_model, write_checkpoint
from transformers import AutoModelForCausalLM, AutoTokenizer

from p2pdiloco.optim.fragment_state import genesis, make_state
from p2pdiloco.spec.toml import read_spec_file
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.storage import directories
from p2pdiloco_daemon.storage.join_options import remember_options
from p2pdiloco_daemon.storage.local_runs import LocalRun
from p2pdiloco_daemon.storage.store import Store
from p2pdiloco_daemon.workflows.evaluate import candidates, scoring

pytestmark = pytest.mark.slow

LABELS = {"cat": "pet", "dog": "pet", "oak": "tree", "fir": "tree", "cod": "fish"}
TRAIN = [(f"{word} {number}", label) for word, label in LABELS.items() for number in range(8)]
UNSEEN = [(f"{word} {n}{n}", label) for word, label in LABELS.items() for n in range(4)]
MISLABELLED = [("cat 1 2", "tree"), ("dog 2 1", "tree"), ("cod 3 1", "pet")]
TEST = UNSEEN + MISLABELLED


@dataclass(frozen=True)
class Output:
    code: int
    text: str
    remarks: str


def command(*words: object) -> Output:
    text, remarks = io.StringIO(), io.StringIO()
    with contextlib.redirect_stdout(text), contextlib.redirect_stderr(remarks):
        code = main(list(map(str, words)))
    return Output(code, text.getvalue(), remarks.getvalue())


def succeeding(*words: object) -> str:
    output = command(*words)
    assert output.code == 0, output.remarks
    return output.text


def report(*words: object) -> dict[str, Any]:
    return json.loads(succeeding("eval", *words, "--json"))


def write_table(
    path: Path, rows: Sequence[Sequence[str]], header: Sequence[str] = ("text", "category")
) -> Path:
    with path.open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([header, *rows])
    return path


def chat_of(question: str, answer: str) -> list[dict[str, Any]]:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def teach_base(folder: Path) -> None:
    """Teaches the base the labels, since a run would need a swarm for that."""
    model = tiny_model(eos_token_id=END_OF_TURN)
    tokenizer = AutoTokenizer.from_pretrained(write_checkpoint(folder, model))
    tokenizer.pad_token = tokenizer.eos_token
    chats = [chat_of(*row) for row in (*TRAIN, *UNSEEN)]
    tokens = tokenizer.apply_chat_template(chats, padding=True, return_tensors="pt")["input_ids"]
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
    for _ in range(80):
        optimizer.zero_grad()
        model(tokens, labels=tokens).loss.backward()
        optimizer.step()
    model.save_pretrained(folder)


def add_run(home: Path, name: str, *flags: object, noise: float, data: Path | None = None) -> Path:
    """Gives this machine a member's node, whose trained weights have moved by so much noise."""
    (root := home / f"{name}-work").mkdir()
    draft = root / f"{name}.toml"
    succeeding("new", draft, "--model", home / "base", "--data", data or home / "train.csv", *flags)
    member = Member(read_spec_file(draft), root)
    member.train(noise)
    with Store(member.directory, len(member.anchors)) as store:
        for index, anchor in enumerate(member.anchors):
            momentum = genesis(index, anchor, member.spec.rounds.stores_momentum).momentum
            store.save_snapshot(make_state(index, 1, anchor, momentum), None)
    run_id = json.loads((member.directory / "join.json").read_bytes())["run_id"]
    node = directories.node_directory(run_id)
    node.parent.mkdir(parents=True, exist_ok=True)
    member.directory.rename(node)
    remember_options(node, ())
    return node


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A machine with the runs `good` and `bad` on one base, which is the working directory."""
    folder = tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(directories, "data_directory", lambda: folder / "data")
        patch.chdir(folder)
        teach_base(folder / "base")
        write_table(folder / "train.csv", TRAIN)
        write_table(folder / "test.csv", TEST)
        add_run(folder, "good", "--adapter", "lora", noise=0.01)
        add_run(folder, "bad", "--adapter", "lora", "--rank", 4, noise=0.1)
        yield folder


def generated(folder: Path, questions: Sequence[str]) -> list[str]:
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForCausalLM.from_pretrained(folder)
    answers = []
    for question in questions:
        inputs = tokenizer.apply_chat_template(
            chat_of(question, "")[:1], add_generation_prompt=True, return_tensors="pt"
        )
        tokens = model.generate(**inputs, do_sample=False, max_new_tokens=8)
        new = tokens[0, inputs["input_ids"].shape[1] :]
        answers.append(tokenizer.decode(new, skip_special_tokens=True))
    return answers


def rows_in(path: Path) -> list[dict[str, Any]]:
    return list(map(json.loads, path.read_text().splitlines()))


def learnt_from(path: Path, home: Path, *flags: object) -> list[tuple[str, str]]:
    """Returns the whole text and the learnt text of each example that a run makes of a file."""
    draft = path.with_name(f"{path.suffix[1:]}.toml")
    succeeding("new", draft, "--model", home / "base", "--data", path, *flags)
    decode = AutoTokenizer.from_pretrained(home / "base").decode
    examples = map(json.loads, succeeding("check", draft, "--examples", 100).splitlines())
    return [
        (decode(each["input_ids"]), decode([token for token in each["labels"] if token >= 0]))
        for each in examples
    ]


def test_the_missed_rows_and_their_answers_are_those_of_generate(
    home: Path, tmp_path: Path
) -> None:
    succeeding("export", tmp_path / "model", "--run", "good", "--no-evaluate")
    answers = generated(tmp_path / "model", [text for text, _ in TEST])
    missed = [(*row, own) for row, own in zip(TEST, answers, strict=True) if own != row[1]]

    found = report("good", "--data", "test.csv", "--wrong", tmp_path / "wrong.jsonl")

    written = rows_in(tmp_path / "wrong.jsonl")
    assert [(row["text"], row["category"], row["model_answer"]) for row in written] == missed
    assert written[0]["found_at"] == f"test.csv, line {len(UNSEEN) + 2}"
    model = found["models"][-1]
    assert model["num_right"] == len(TEST) - len(missed) == len(UNSEEN)
    commonest = {"expected": "tree", "answer": "pet", "count": 2, "is_unknown": False}
    assert model["confusions"][0] == commonest


def test_answers_share_their_steps_as_far_as_their_tokens_fit(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = write_table(tmp_path / "missed.csv", [(text, "bird") for text, _ in TRAIN])
    shapes = []
    generate = scoring.greedy_tokens

    def recording(model: Any, prompts: Any, limits: Any, *others: Any) -> Any:
        shapes.append((len(prompts), max(map(len, prompts)) + max(limits)))
        return generate(model, prompts, limits, *others)

    monkeypatch.setattr(scoring, "greedy_tokens", recording)
    together = report("base", "--data", data)
    [(num_rows, width)] = shapes
    assert num_rows == len(TRAIN)

    shapes.clear()
    monkeypatch.setattr(scoring, "BATCH_TOKENS", 15 * width)
    assert report("base", "--data", data) == together
    assert len(shapes) == 3
    assert all(rows * tokens <= scoring.BATCH_TOKENS for rows, tokens in shapes)


def test_a_run_scores_like_its_export_and_its_adapter(home: Path, tmp_path: Path) -> None:
    succeeding("export", tmp_path / "whole", "--run", "bad", "--no-evaluate")
    succeeding("export", tmp_path / "adapter", "--run", "bad", "--no-evaluate", "--adapter")

    names = ("base", "good", "bad", tmp_path / "adapter", tmp_path / "whole")
    base, _, run, *exports = report(*names, "--data", "test.csv", "--no-base")["models"]

    assert run["loss"]["value"] > 2 * base["loss"]["value"]
    for each in exports:
        assert each["loss"]["value"] == pytest.approx(run["loss"]["value"], rel=1e-4)
        assert each["confusions"] == run["confusions"]
        assert each["has_checked_all_training_data"]


def test_runs_share_their_loaded_base_without_changing_each_other(
    home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = report("good", "--data", "test.csv")["models"]
    loads = []
    load = candidates.load_checkpoint
    monkeypatch.setattr(
        candidates, "load_checkpoint", lambda *a, **k: loads.append(a) or load(*a, **k)
    )

    found = report("bad", "good", "--data", "test.csv")

    assert len(loads) == 1
    base, _, good = found["models"]
    assert [base, good] == alone
    assert [each["better"] for each in found["comparisons"]] == ["base", "good"]


def test_models_that_are_alike_are_not_told_apart(home: Path) -> None:
    text = succeeding("eval", "good", "--data", "test.csv")
    assert "good and base do not differ clearly in exact match." in text
    assert "87.0 % (67.9 to 95.5)  20 of 23" in text
    assert "trained on" not in text


def test_rows_that_were_trained_on_are_named_and_decide_no_comparison(
    home: Path, tmp_path: Path
) -> None:
    relabelled = (TRAIN[-1][0], "pet")
    data = write_table(tmp_path / "rows.csv", [*TRAIN[:3], relabelled, *TEST])

    text = succeeding("eval", "good", "--data", data)

    assert "good was trained on 4 of the rows" in text
    assert "On the others, its exact match is 87.0 %" in text
    assert "on 23 rows that neither was trained on" in text


def test_a_run_counts_the_rows_of_the_run_that_it_began_with(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    succeeding("export", tmp_path / "adapter", "--run", "good", "--no-evaluate", "--adapter")
    more = write_table(tmp_path / "more.csv", UNSEEN[:-2])
    add_run(home, "further", "--model", tmp_path / "adapter", noise=0.001, data=more)
    data = write_table(tmp_path / "rows.csv", [*TRAIN[:3], *UNSEEN[-4:]])
    words = ("further", "--data", data, "--no-base")

    (at_a_friends,) = report(*words)["models"]
    monkeypatch.setattr(LocalRun, "spec_file", home / "further-work/further.toml")
    (at_the_owners,) = report(*words)["models"]

    keys = ("num_trained_on", "has_checked_all_training_data")
    assert [at_a_friends[key] for key in keys] == [2, False]
    assert [at_the_owners[key] for key in keys] == [5, True]


def test_a_friend_scores_her_own_columns_after_the_owners_rows_are_gone(
    home: Path, tmp_path: Path
) -> None:
    node = add_run(home, "over", "--adapter", "lora", noise=0.01)
    shutil.rmtree(node / "run-files/data")
    data = write_table(tmp_path / "hers.csv", [row[::-1] for row in TEST], ("sorte", "wort"))
    columns = ("--prompt-column", "wort", "--completion-column", "sorte")

    text = succeeding("eval", "over", "--data", data, *columns)

    assert "20 of 23" in text
    assert "Not all training data of over could be searched" in text


def test_a_run_of_all_weights_is_scored(home: Path) -> None:
    add_run(home, "whole", "--adapter", "none", noise=0.001)
    assert report("whole", "--data", "test.csv")["models"][-1]["num_right"] == len(UNSEEN)


def test_text_gets_a_loss_and_is_found_in_the_training_data(home: Path, tmp_path: Path) -> None:
    texts = [" ".join(str(n * k) for n in range(60)) for k in range(1, 5)]
    for name, own in (("seen", texts[:3]), ("test", texts[2:])):
        lines = (json.dumps({"text": each}) + "\n" for each in own)
        (tmp_path / f"{name}.jsonl").write_text("".join(lines))
    add_run(home, "prose", "--adapter", "lora", noise=0.01, data=tmp_path / "seen.jsonl")

    model = report("prose", "--data", tmp_path / "test.jsonl")["models"][-1]
    refused = command("eval", "prose", "--data", tmp_path / "test.jsonl", "--wrong", "w.csv")

    assert (model["num_rows"], model["num_trained_on"], model["accuracy"]) == (2, 1, None)
    assert model["loss"]["low"] < model["loss"]["value"] < model["loss"]["high"]
    assert refused.code == 2 and "plain text" in refused.remarks


HOSTILE = ["=1+1", "+49 30", "-x", "@me", "'=quoted", " =late", "'plain", "007", 'a;"b",\nü']


@pytest.mark.parametrize("ending", ["csv", "xlsx", "jsonl"])
def test_the_missed_rows_train_as_the_test_rows_would(
    ending: str, home: Path, tmp_path: Path
) -> None:
    data = write_table(tmp_path / "rows.tsv.txt", [(text, text) for text in HOSTILE])
    columns = ("--prompt-column", "text", "--completion-column", "category")
    wrong = tmp_path / f"wrong.{ending}"

    succeeding("eval", "good", "bad", "--data", data, "--wrong", wrong)

    assert learnt_from(wrong, home, *columns) == learnt_from(data, home, *columns)
    if ending == "csv":
        table = csv.reader(io.StringIO(wrong.read_text("utf-8-sig")))
        assert not [cell for row in table for cell in row if cell.lstrip()[:1] in tuple("=+-@")]
    if ending == "xlsx":
        sheet = openpyxl.load_workbook(wrong).worksheets[0]
        assert {cell.data_type for row in sheet for cell in row if cell.value} == {"s"}


@pytest.mark.parametrize("models", ["good", "good bad"])
def test_train_needs_no_names_for_the_columns_of_the_missed_rows(
    models: str, home: Path, tmp_path: Path
) -> None:
    succeeding("eval", *models.split(), "--data", "test.csv", "--wrong", tmp_path / "wrong.csv")
    learnt = [answer for _, answer in learnt_from(tmp_path / "wrong.csv", home)]
    assert learnt[-3:] == [f"{label}<end>" for _, label in MISLABELLED]


@pytest.mark.parametrize("ending", ["csv", "jsonl"])
def test_a_missed_chat_keeps_its_turns_and_shows_the_wrong_answer(
    ending: str, home: Path, tmp_path: Path
) -> None:
    unlearnt = chat_of("fir 1", "moss")
    unlearnt[1]["weight"] = 0
    chats = [chat_of("cat 1", "fish") + chat_of("oak 1", "tree"), unlearnt + chat_of("cod 1", "x")]
    data = tmp_path / "chats.json"
    data.write_text(json.dumps([{"messages": each} for each in chats]))
    wrong = tmp_path / f"wrong.{ending}"

    found = report("good", "--data", data, "--wrong", wrong)

    first = found["models"][-1]["confusions"][0]
    assert (first["expected"], first["answer"]) == ("fish", "pet")
    assert learnt_from(wrong, home) == learnt_from(data, home)


def test_of_long_answers_those_with_the_highest_loss_are_written(
    home: Path, tmp_path: Path
) -> None:
    rows = [(f"cat {n}", f"pet {n} " * 12) for n in range(22)]
    data = write_table(tmp_path / "rows.csv", rows)

    found = report("good", "--data", data, "--wrong", tmp_path / "wrong.jsonl")

    assert found["models"][-1]["accuracy"] is None
    assert len(rows_in(tmp_path / "wrong.jsonl")) == found["num_wrong_rows"] == 20


def test_only_the_test_split_of_a_table_is_scored(home: Path, tmp_path: Path) -> None:
    rows = [(*row, "train") for row in TRAIN] + [(*row, "test") for row in TEST]
    data = write_table(tmp_path / "all.csv", rows, ("text", "category", "split"))
    assert report("good", "--data", data, "--no-base")["num_rows"] == len(TEST)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("goood --data test.csv", "no run 'goood'"),
        ("good --data missing.csv", "--data missing.csv: no such file"),
        ("good --data test.csv --wrong train.csv", "that file exists"),
        ("good --data test.csv --wrong wrong.txt", "must end in .csv"),
        ("good --data test.csv --wrong nowhere/wrong.csv", "nowhere is not a folder"),
        ("good --data test.csv --prompt-column q --completion-column a", "no column 'q'"),
        ("model.gguf --data test.csv", "is GGUF"),
    ],
)
def test_a_mistake_is_named(words: str, message: str, home: Path) -> None:
    output = command("eval", *words.split())
    assert (output.code, output.text) == (2, "")
    assert message in output.remarks
