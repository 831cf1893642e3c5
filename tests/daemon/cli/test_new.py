"""`p2pdiloco new`: its short and its long file describe the run that was asked for."""

import errno
import json
import re
import stat
from argparse import ArgumentTypeError
from pathlib import Path

import huggingface_hub
import pytest
from command_lines import options_of
from pydantic import JsonValue

from p2pdiloco import registry
from p2pdiloco.data.tables.columns import ColumnChoice
from p2pdiloco.recipes import merge_rule_warning, with_defaults
from p2pdiloco.recipes.draft_text import draft_text
from p2pdiloco.spec import (
    DataSpec,
    EndSpec,
    InnerSpec,
    ModelSpec,
    OuterSpec,
    RlSpec,
    RunSpec,
    SyncSpec,
)
from p2pdiloco.spec.task import data_task_names
from p2pdiloco.spec.toml import parse_spec, read_spec_file
from p2pdiloco_daemon.cli import demo
from p2pdiloco_daemon.cli.main import main
from p2pdiloco_daemon.options.numbers import token_count
from p2pdiloco_daemon.owner.drafting import run_draft
from p2pdiloco_daemon.owner.drafting.run_draft import resolve_draft
from p2pdiloco_daemon.training import column_choice

MODEL = "some/model-0.5B"


@pytest.fixture(autouse=True)
def hub_config(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The config.json of `MODEL`, on a hub that cannot be reached for anything else."""
    config = tmp_path_factory.mktemp("hub") / "config.json"
    config.write_text('{"hidden_size": 896}')

    def download(name: str, file: str) -> str:
        if (name, file) != (MODEL, config.name):
            raise ConnectionError("no route to the hub")
        return str(config)

    monkeypatch.setattr(huggingface_hub, "hf_hub_download", download)
    monkeypatch.setattr(huggingface_hub, "model_info", lambda name, timeout: download(name, ""))
    monkeypatch.setattr(run_draft, "survey_tokens", lambda *_: None)
    inspect = column_choice._inspect
    monkeypatch.setattr(
        column_choice,
        "_inspect",
        lambda asked, cache: (
            ColumnChoice(asked.named) if asked.data.dataset else inspect(asked, cache)
        ),
    )
    return config


def written(folder: Path, *options: str) -> RunSpec:
    assert main(["new", str(folder / "run.toml"), *options]) == 0
    return read_spec_file(folder / "run.toml")


def read_back(draft: RunSpec, all_keys: bool = False) -> RunSpec:
    return with_defaults(parse_spec(draft_text(draft, all_keys=all_keys), "draft"))


KINDS = {
    "text": [],
    "chat": ["--model", MODEL, "--adapter", "lora", "--data", __file__, "--task", "chat"],
    "vision": ["--task", "vision", "--data", str(Path(__file__).parent)],
    "rl": ["--model", MODEL, "--adapter", "lora", "--code", __file__, "--prompts", __file__],
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_file_fits_on_a_screen_and_means_what_the_long_one_does(
    tmp_path: Path, kind: str
) -> None:
    short = written(tmp_path / "a", *KINDS[kind])
    long = written(tmp_path / "b", "--all", *KINDS[kind])
    assert with_defaults(short) == with_defaults(long)
    text = (tmp_path / "a" / "run.toml").read_text()
    assert len(text.splitlines()) <= 40 and "new --all" in text


@pytest.mark.parametrize("kind", KINDS)
def test_each_comment_of_the_short_file_can_be_set(tmp_path: Path, kind: str) -> None:
    run = with_defaults(written(tmp_path, *KINDS[kind]))
    text = (tmp_path / "run.toml").read_text()
    for line in re.findall(r"(?m)^# (\w+ = .*)", text):
        edited = with_defaults(parse_spec(text.replace(f"# {line}", line), "run.toml"))
        assert (edited == run) != line.startswith(("paths", "tokens", "max_tokens"))


@pytest.mark.parametrize("all_keys", [False, True])
@pytest.mark.parametrize(
    ("line", "key"),
    [
        ('preset = "tiny"', 'model.preset = "small"'),
        ('# strategy = "quorum"', 'sync.strategy = "gossip"'),
        ('# strategy = "quorum"', 'sync.strategy = "factored"'),
    ],
)
def test_the_defaults_follow_a_kind_that_is_edited_into_the_file(
    line: str, key: str, all_keys: bool
) -> None:
    edited = draft_text(RunSpec(name="a"), all_keys=all_keys).replace(line, key.split(".")[1])
    expected = with_defaults(parse_spec(f'name = "a"\n{key}', "run.toml"))
    assert with_defaults(parse_spec(edited, "run.toml")) == expected


@pytest.mark.parametrize("form", [(), ("--all",)])
def test_one_flag_writes_a_paced_run(tmp_path: Path, form: tuple[str, ...]) -> None:
    sync = with_defaults(written(tmp_path, "--pacing", "calibrated", *form)).sync
    assert (sync.pacing, sync.slack_steps) == ("calibrated", sync.inner_steps - 1)


def test_it_writes_spec_and_key(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "My Run.toml"
    assert main(["new", str(path)]) == 0
    assert with_defaults(read_spec_file(path)) == with_defaults(RunSpec(name="my-run"))
    assert stat.S_IMODE((tmp_path / "My Run.key").stat().st_mode) == 0o600
    assert f"next: p2pdiloco bootstrap '{path}'" in capsys.readouterr().out


@pytest.mark.parametrize("existing", ["run.toml", "run.key"])
def test_it_overwrites_nothing(
    tmp_path: Path, existing: str, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / existing).write_text("precious")
    assert main(["new", str(tmp_path / "run.toml")]) == 2
    assert [path.name for path in tmp_path.iterdir()] == [existing]
    assert (tmp_path / existing).read_text() == "precious"
    assert f"{existing} exists already" in capsys.readouterr().err


def test_a_file_that_cannot_be_written_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["new", str(tmp_path / "file" / "run.toml")]) == 2
    assert "run.toml: cannot be written" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["", ".", "/", "a" * 300, "a" * 300 + ".toml"], ids=len)
def test_what_is_no_name_of_a_file_is_told(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["new", name]) == 2
    assert re.search("name a file|name another file", capsys.readouterr().err)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("count", ["1500000", "1,500,000", "1_500_000", "1.5M", "1500k", "1.5e6"])
def test_the_end_is_given_in_tokens(count: str, tmp_path: Path) -> None:
    assert main(["new", str(tmp_path / "run.toml"), "--end-tokens", count]) == 0
    assert read_spec_file(tmp_path / "run.toml").end == EndSpec(tokens=1_500_000)


@pytest.mark.parametrize("count", ["0", "1.5", "1,5M", "50MB", "M", "nan", "1e30", "²"])
def test_what_is_no_count_of_tokens_is_refused(count: str) -> None:
    with pytest.raises(ArgumentTypeError, match="such as 500k"):
        token_count(count)


@pytest.mark.parametrize("flags", [[], ["--own-data"]])
def test_the_end_is_given_in_epochs_where_they_can_be_counted(
    flags: list[str], tmp_path: Path
) -> None:
    command = ["new", str(tmp_path / "run.toml"), "--epochs", "2"]
    assert main([*command, *flags]) == 0
    assert read_spec_file(tmp_path / "run.toml").end == EndSpec(epochs=2)


@pytest.mark.parametrize("tables", ['[model]\nmodule = "a"\n[data]\nsource = "own"', "[rl]"])
def test_check_refuses_epochs_that_cannot_be_counted(
    tables: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "run.toml").write_text(f'name = "a"\n[end]\nepochs = 1\n{tables}\n')
    assert main(["check", str(tmp_path / "run.toml")]) == 1
    assert "end.epochs cannot be counted" in capsys.readouterr().err


def test_the_draft_reads_back() -> None:
    draft = RunSpec(
        name="a",
        seed=7,
        model=ModelSpec(checkpoint='a "quoted"\\name'),
        data=DataSpec(source="files", paths=("a.txt", "ü📚.txt")),
        inner=InnerSpec(schedule="cosine", betas=(0.8, 0.99)),
        outer=OuterSpec(learning_rate=1.0, momentum=0.0),
        sync=SyncSpec(wire="int4"),
    )
    assert read_back(draft) == read_back(draft, all_keys=True) == with_defaults(draft)


def test_a_model_configuration_reads_back() -> None:
    rope: JsonValue = {"theta": 1e4, "kinds": ["a", "b"], "layers": [{"a.b": {"c": 1}}]}
    config: dict[str, JsonValue] = {"model_type": "llama", "rope": rope, "tied": True}
    draft = RunSpec(name="a", model=ModelSpec(config=config))
    assert parse_spec(draft_text(draft), "draft").model == draft.model


def test_an_rl_table_reads_back() -> None:
    draft = RunSpec(name="a", sync=SyncSpec(num_fragments=1), rl=RlSpec(environment="sums"))
    assert read_back(draft) == read_back(draft, all_keys=True) == with_defaults(draft)


def test_a_table_that_a_run_need_not_have_is_there_as_comments() -> None:
    text = draft_text(RunSpec(name="a"), all_keys=True)
    rl = text[text.index("# [rl]") : text.index("[limits]")]
    assert all(line.startswith("# ") for line in rl.strip().splitlines())
    uncommented = text.replace(rl, re.sub(r"(?m)^# (\[rl]|\w+ = .+)", r"\1", rl))
    assert with_defaults(parse_spec(uncommented, "draft")).rl == RlSpec()


def test_every_key_of_the_spec_is_in_the_draft() -> None:
    vision = parse_spec('name = "a"\ntask = "vision"\ndata.paths = ["photos"]', "run.toml")
    text = draft_text(RunSpec(name="a"), all_keys=True) + draft_text(vision, all_keys=True)
    adapted = 'model.checkpoint = "b"\ndata.paths = ["c"]\n[adapter]'
    for task in ("dpo", "pictures"):
        draft = parse_spec(f'name = "a"\ntask = "{task}"\n{adapted}', "run.toml")
        text += draft_text(draft, all_keys=True)
    keys = {line.lstrip("# ").split(" =")[0] for line in text.splitlines()} | {"module"}
    for section in (ModelSpec, DataSpec, InnerSpec, OuterSpec, SyncSpec, RlSpec):
        assert set(section.model_fields) <= keys


def test_a_task_has_its_rate_however_it_is_named(tmp_path: Path) -> None:
    rates = []
    for number, option in enumerate(["--task=chat", "--task=dpo", "--set=task=dpo"]):
        path, run = tmp_path / f"{number}.toml", [f"--model={MODEL}", "--data=some/dataset"]
        assert main(["new", str(path), *run, "--adapter=lora", option]) == 0
        rates.append(parse_spec(path.read_text(), path.name).inner.learning_rate)
    assert rates[0] > rates[1] == rates[2]


@pytest.mark.parametrize("prefix", ["", "https://huggingface.co/"])
def test_it_writes_settings_that_suit_a_pretrained_model(tmp_path: Path, prefix: str) -> None:
    options = ["--model", f"{prefix}some/model-0.5B", "--data", "some/dataset"]
    assert main(["new", str(tmp_path / "run.toml"), *options]) == 0
    draft = read_spec_file(tmp_path / "run.toml")
    assert (draft.model.checkpoint, draft.data.dataset) == ("some/model-0.5B", "some/dataset")
    assert draft.inner.learning_rate <= InnerSpec().learning_rate / 10
    assert "tokenizer" not in draft.data.model_fields_set


@pytest.mark.parametrize(
    ("config", "lora", "full"),
    [
        ({"hidden_size": 64}, 2e-3, 1e-4),
        ({"hidden_size": 576}, 2e-3, 1e-4),
        ({"n_embd": 1600}, 7.2e-4, 3.6e-5),
        ({"hidden_size": 4096}, 2.8e-4, 1.4e-5),
        ({"hidden_size": 1024, "text_config": {"hidden_size": 4096}}, 2.8e-4, 1.4e-5),
        ({"model_type": "llava", "text_config": {"model_type": "llama"}}, 2.8e-4, 1.4e-5),
    ],
)
def test_the_rates_fall_with_the_width_of_a_model_on_the_hub_or_in_a_folder(
    tmp_path: Path, hub_config: Path, config: JsonValue, lora: float, full: float
) -> None:
    hub_config.write_text(json.dumps(config))
    adapted = written(tmp_path / "a", "--model", MODEL, "--adapter", "lora")
    whole = written(tmp_path / "b", "--model", str(hub_config.parent))
    assert (adapted.inner.learning_rate, whole.inner.learning_rate) == (lora, full)


@pytest.mark.parametrize(
    ("model", "config", "cause"),
    [
        ("other/model", "{}", "no route to the hub"),
        (MODEL, "[", "cannot be read"),
        (MODEL, "[]", "no JSON object"),
        (MODEL, '{"hidden_size": "wide"}', "names no width"),
    ],
)
def test_the_rate_for_an_unknown_width_is_chosen_before_the_check(
    tmp_path: Path,
    hub_config: Path,
    model: str,
    config: str,
    cause: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    hub_config.write_text(config)
    draft, told = written(tmp_path, "--model", model), capsys.readouterr().err
    assert cause in told and "leaves inner.learning_rate open" in told
    assert "learning_rate" not in (tmp_path / "run.toml").read_text()
    hub_config.write_text('{"hidden_size": 2048}')
    reachable = draft.model_copy(update={"model": ModelSpec(checkpoint=MODEL)})
    run = resolve_draft(reachable, tmp_path)
    assert run.inner.learning_rate == 2.8e-5
    hub_config.unlink()
    assert resolve_draft(reachable, tmp_path, started=run) == run


@pytest.mark.parametrize("kind", ["chat", "rl"])
def test_a_file_without_a_rate_gets_the_one_that_new_writes(tmp_path: Path, kind: str) -> None:
    draft = written(tmp_path, *KINDS[kind])
    without = draft.model_copy(update={"inner": InnerSpec()})
    assert resolve_draft(without, tmp_path) == with_defaults(draft)


@pytest.mark.parametrize(
    ("options", "end", "words"),
    [
        ([], EndSpec(epochs=3), "the run ends after 3 epochs"),
        (["--epochs", "1"], EndSpec(epochs=1), ""),
        (["--end-tokens", "5"], EndSpec(tokens=5), ""),
        (["--own-data"], EndSpec(), "does not decay"),
        (["--own-data", "--end-tokens", "5"], EndSpec(tokens=5), ""),
        (["--code", __file__], EndSpec(), ""),
    ],
    ids=["default", "epochs", "tokens", "own data", "own data and tokens", "rl"],
)
def test_fine_tuning_gets_an_end_where_epochs_can_be_counted(
    tmp_path: Path, options: list[str], end: EndSpec, words: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert written(tmp_path, "--model", MODEL, *options).end == end
    told = capsys.readouterr().out
    assert words in told and ("decay" in told) == bool(words)


@pytest.mark.parametrize("task", ["chat", "vision"])
def test_a_demo_fine_tunes_as_a_new_run_does_but_without_an_end(task: str) -> None:
    draft = demo._draft(options_of(["demo", "--task", task, "--model", MODEL]))
    assert draft
    run = with_defaults(parse_spec(draft_text(draft), "demo"))
    assert run.end == EndSpec() and run.rounds.autoscales and merge_rule_warning(run) is None


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (["--adapter", "lora"], "needs --model"),
        (["--data", "data/typo.jsonl"], "no such file"),
        (["--model", ""], "expected a folder"),
        (["--model", "./typo"], "expected a folder"),
    ],
)
def test_a_wrong_option_leaves_no_file(
    tmp_path: Path, options: list[str], cause: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["new", str(tmp_path / "run.toml"), *options]) == 2
    assert cause in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_it_offers_what_is_registered(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for table in (registry.MERGE_RULES, registry.CODECS, registry.ENVIRONMENTS):
        monkeypatch.setitem(table.data, "added", "some:where")
        assert f"# One of: {', '.join(table)}.\n" in draft_text(RunSpec(name="a"), all_keys=True)
    with pytest.raises(SystemExit):
        main(["new", "--help"])
    page = " ".join(capsys.readouterr().out.split())
    assert f"--task TASK {', '.join(data_task_names())}, rl;" in page


@pytest.mark.parametrize("failing", ["pathlib.Path.write_text", "os.fsync"], ids=["spec", "key"])
def test_a_full_disk_leaves_nothing_that_blocks_the_next_try(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    def no_space(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    words = ["new", str(tmp_path / "new" / "run.toml")]
    with monkeypatch.context() as full:
        full.setattr(failing, no_space)
        assert main(words) == 1
    assert list((tmp_path / "new").iterdir()) == []
    assert main(words) == 0


def test_max_tokens_goes_into_the_file_of_a_run_of_text(tmp_path: Path) -> None:
    draft = written(tmp_path, "--model", MODEL, "--data", "some/corpus", "--max-tokens", "1.5B")
    assert (draft.model.checkpoint, draft.data.max_tokens) == (MODEL, 1_500_000_000)
    for options in (["33B"], ["1M", *KINDS["vision"]], ["1M", *KINDS["rl"]]):
        assert main(["new", str(tmp_path / "other.toml"), "--max-tokens", *options]) == 2
