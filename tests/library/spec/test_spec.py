"""The run spec: what is accepted, what is refused and in which words."""

import hashlib
import json
from pathlib import Path

import pytest
from pydantic import BaseModel, ValidationError

from p2pdiloco.errors import PeerError, UserError
from p2pdiloco.protocol.wire import PROTOCOL_VERSION
from p2pdiloco.spec import GenesisSpec, Manifest, RlSpec, RunSpec, SyncSpec, TensorLayout
from p2pdiloco.spec.signed import SignedSpec, bytes_to_sign, canonical_bytes, spec_from_bytes
from p2pdiloco.spec.toml import differences, parse_spec, read_spec_file

OWNER = "ab" * 32

TENSORS = (TensorLayout(name="weight", shape=(10, 100)),)


def sign(owner: str, data: bytes) -> bytes:
    return hashlib.sha256(owner.encode() + data).digest()


def verify(owner: str, data: bytes, signature: bytes) -> bool:
    return sign(owner, data) == signature


def complete_spec(name: str = "kjv") -> RunSpec:
    draft = RunSpec(name=name)
    digests = tuple(f"{p:064x}" for p in range(draft.sync.num_fragments))
    return draft.with_genesis(genesis(digests))


def genesis(digests: tuple[str, ...], num_parameters: int = 12) -> GenesisSpec:
    tensors = (TensorLayout(name="a", shape=(2, 3)), TensorLayout(name="b", shape=(6,)))
    return GenesisSpec(
        num_parameters=num_parameters,
        tensors=tensors,
        state_digests=digests,
        manifest=Manifest(task="text"),
    )


def signed_spec(spec: RunSpec) -> SignedSpec:
    spec_bytes = canonical_bytes(spec)
    return SignedSpec(spec_bytes, OWNER, sign(OWNER, bytes_to_sign(spec_bytes)))


def refusal(text: str) -> str:
    with pytest.raises(UserError) as caught:
        parse_spec(text, "run.toml")
    return str(caught.value)


def test_diloco_merges_the_whole_model_at_once() -> None:
    assert SyncSpec(strategy="diloco", num_fragments=1).strategy == "diloco"
    with pytest.raises(ValidationError, match="num_fragments must be 1 for diloco"):
        SyncSpec(strategy="diloco")


def test_a_factored_run_names_its_first_mix_alone() -> None:
    assert SyncSpec(strategy="factored").gossips and SyncSpec(strategy="gossip").gossips
    assert not SyncSpec().gossips
    with pytest.raises(ValidationError, match="mix must name one mix for factored"):
        SyncSpec(strategy="factored", mix="GlobalM1LocalM2")


def test_only_quorum_can_be_paced() -> None:
    with pytest.raises(ValidationError, match="pacing must be fixed for gossip"):
        SyncSpec(strategy="gossip", pacing="calibrated", slack_steps=4)


def test_every_key_that_an_owner_can_set_has_a_description() -> None:
    run = parse_spec(
        'name = "a"\nmodel.checkpoint = "b"\nsync.num_fragments = 1\n[adapter]\n[rl]', "run.toml"
    )
    tables = {name: type(table) for name, table in run if isinstance(table, BaseModel)}
    for section in (RunSpec, *tables.values()):
        for key, field in section.model_fields.items():
            assert field.description or key in (*tables, "genesis"), key


def test_a_name_is_enough() -> None:
    spec = parse_spec('name = "kjv"', "run.toml")
    assert spec.model.preset == "tiny"
    assert (spec.sync.inner_steps, spec.sync.num_fragments) == (12, 6)


def test_an_empty_rl_table_is_enough() -> None:
    spec = parse_spec('name = "a"\n[sync]\nnum_fragments = 1\n[rl]', "run.toml")
    assert spec.rl == RlSpec()
    assert parse_spec('name = "a"', "run.toml").rl is None


def test_lists_become_tuples() -> None:
    spec = parse_spec('name = "a"\n[inner]\nbetas = [0.8, 0.9]', "run.toml")
    assert spec.inner.betas == (0.8, 0.9)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (
            "name = ",
            "run.toml: not valid TOML: Invalid value (at end of document); the value is missing",
        ),
        ("", "run.toml: name: missing; add it"),
        (
            'name = "Big Run"',
            (
                "run.toml: name: expected 1 to 63 lower-case letters (a-z), digits and dashes, "
                'with no dash first, such as "big-run", got "Big Run"'
            ),
        ),
        (
            'name = "a"\n[sync]\ninner_steps = -5',
            "run.toml: sync.inner_steps: expected greater than or equal to 1, got -5",
        ),
        (
            'name = "a"\n[sync]\ninner_steps = "24"',
            (
                'run.toml: sync.inner_steps: expected a valid integer, got "24"; write it '
                "without quotes"
            ),
        ),
        (
            'name = "a"\n[sync]\ninner_step = 5',
            "run.toml: sync.inner_step: unknown key; did you mean inner_steps?",
        ),
        (
            'name = "a"\n[sync]\nbatch_size = 5',
            "run.toml: sync.batch_size: unknown key; did you mean inner.batch_size?",
        ),
        (
            'name = "a"\n[outer]\nxyzzy = 5',
            "run.toml: outer.xyzzy: unknown key; known here: learning_rate, momentum, trend_decay",
        ),
        (
            'name = "a"\n[sync]\ngrace_factor = 1.0',
            "run.toml: sync.grace_factor: expected less than 1, got 1.0",
        ),
        (
            'name = "a"\n[inner]\nlearning_rate = nan',
            "run.toml: inner.learning_rate: expected a finite number, got NaN",
        ),
        (
            'name = "a"\n[sync]\nquorum = 0',
            "run.toml: sync.quorum: expected greater than or equal to 1, got 0",
        ),
        (
            'name = "a"\n[sync]\ninner_steps = 12\noverlap_steps = 12',
            "run.toml: sync: overlap_steps must be smaller than inner_steps = 12, got 12",
        ),
        (
            'name = "a"\n[sync]\npacing = "calibrated"\nslack_steps = 0',
            "run.toml: sync: slack_steps must be above 0 for pacing calibrated, got 0",
        ),
        (
            'name = "a"\n[sync]\nslack_steps = 3',
            "run.toml: sync: slack_steps must be 0 for pacing fixed, got 3",
        ),
        (
            'name = "a"\n[sync]\npacing = "calibrated"\ninner_steps = 12\nslack_steps = 12',
            "run.toml: sync: slack_steps must be smaller than inner_steps = 12, got 12",
        ),
        (
            'name = "a"\n[sync]\nquorum = 65',
            "run.toml: sync.quorum must be at most limits.max_contributors = 64, got 65",
        ),
        (
            'name = "a"\n[sync]\nnum_fragments = 6\n[rl]',
            (
                "run.toml: rl needs sync.num_fragments 1, because a step is rolled out with one "
                "version of the whole model, got 6"
            ),
        ),
        (
            'name = "a"\n[sync]\nstrategy = "gossip"\n[rl]',
            "run.toml: rl needs sync.strategy quorum, got gossip",
        ),
        (
            'name = "a"\n[sync]\nnum_fragments = 1\ngossip_below_quorum = true\n[rl]',
            "run.toml: rl needs sync.pacing fixed and no sync.gossip_below_quorum",
        ),
        (
            'name = "a"\n[sync]\nnum_fragments = 1\n[rl]\nanswer_tokens_max = 128',
            (
                "run.toml: rl.answer_tokens_max must be smaller than data.sequence_length = 128, "
                "which a whole trajectory may have, got 128"
            ),
        ),
        (
            'name = "a"\n[data]\nsequence_length = 131072\n[sync]\nnum_fragments = 1\n[rl]',
            (
                "run.toml: rl needs data.sequence_length, of a whole trajectory, to be at most "
                "65536, got 131072"
            ),
        ),
        (
            'name = "a"\n[rl]\nnum_groups = 1024',
            (
                "run.toml: rl: a step has at most 4096 trajectories, got num_groups 1024 * "
                "group_size 16"
            ),
        ),
        (
            'name = "a"\n[rl]\ntemperature = 1e-44',
            "run.toml: rl.temperature: expected greater than or equal to 0.001, got 1e-44",
        ),
        (
            'name = "a"\n[model]\npreset = "tiny"\ncheckpoint = "x"',
            (
                "run.toml: model: set exactly one of preset, config, checkpoint, module; "
                "got preset and checkpoint"
            ),
        ),
        (
            'name = "a"\n[genesis]\nnum_parameters = 5',
            "run.toml: genesis: written by `p2pdiloco bootstrap`, not by hand; remove the table",
        ),
    ],
)
def test_a_mistake_is_named(text: str, words: str) -> None:
    assert refusal(text).partition("\n  line ")[0] == words


@pytest.mark.parametrize(
    ("lines", "number", "cause"),
    [
        ("task = chat", 2, "put text in quotes"),
        ("[data]\npaths = [data/a.txt]", 3, "put text in quotes"),
        ('task = "D:\\texts\\"', 2, "a backslash begins an escape"),
        ("task: chat", 2, "= in place of the colon"),
        ('task = "chat\nseed = 1', 2, "a quote is not closed"),
        ("task = 'chat\nseed = 1", 2, "not closed"),
        ('[data]\npaths = ["a",\n\nsplit = "b"\nencoding = "c"', 3, "bracket or quote that opens"),
        ('[data]\npaths = ["a"', 3, "a bracket is not closed"),
        ('[data]\npaths = [\n"a"\n"b"\n]', 5, "a comma is missing"),
        ('[data]\npaths = "a", "b"', 3, "several values in [ ]"),
        ("[data\nsplit = 1", 2, "lacks its ]"),
        ("[sync]\nadaptive = True # on", 3, "in lower case"),
        ("seed = None", 2, "remove the line"),
        ("seed =\n[data]", 2, "the value is missing"),
        ("[inner]\nlearning_rate = 0,001", 3, "numbers such as 0.5"),
        ("[end]\ntokens = 10M", 3, "numbers such as 0.5"),
        ("[inner]\nbatch size = 1", 3, "_ in place of blanks"),
        ("seed = 1 // mine", 2, "a comment begins with #"),
        ("seed = 1\nseed = 2\n", 3, "set twice"),
        ("[data]\n[sync]\n[data]\n", 4, "begun twice"),
        ('[inner]\nlearning_rate = "1e-4"', 3, "without quotes"),
        ("[end]\n# tokens = 5\ntokens = 1e6", 4, "write it as 1000000"),
        ('[data]\nsplit = "a"\ntask = "chat"', 4, "above the first [table]"),
        ("[inner]\nlr = 0.1", 3, "did you mean inner.learning_rate?"),
        ('model = "gpt2"', 2, "write [model]"),
        ("seed = 1\n[dta]\nsplit = 1", 3, "did you mean data?"),
        ("data = {split = 1}", 2, "put it in quotes"),
        ("[sync]\ninner_steps = 12\noverlap_steps = 12", 4, "smaller than inner_steps"),
        ("[sync]\ninner_steps = 20\nquorum = 65", 4, "at most limits.max_contributors"),
    ],
)
def test_a_mistake_is_shown_with_its_line_and_cause(lines: str, number: int, cause: str) -> None:
    text = f'name = "a"\n{lines}'
    words, line = refusal(text).splitlines()
    assert cause in words
    assert line == f"  line {number}: {text.splitlines()[number - 1]}"


def test_a_shown_line_is_short_and_escaped_and_never_that_of_a_key_file() -> None:
    assert refusal("\x1b[2J" + "a" * 9000).endswith("line 1: \\x1b[2J" + "a" * 156 + " ...")
    with pytest.raises(UserError, match=r"a key file, not a spec$"):
        parse_spec("0123abcd", "run.key")


def test_more_fragments_than_steps_are_refused() -> None:
    words = refusal('name = "a"\n[sync]\ninner_steps = 12\nnum_fragments = 25')
    assert words.startswith("run.toml: sync: num_fragments must be at most inner_steps = 12")


def test_every_mistake_is_listed() -> None:
    lines = refusal('name = "a"\n[sync]\nquorum = 0\n[outer]\nmomentum = 1.0').splitlines()
    assert [line.split(": ")[1] for line in lines[::2]] == ["outer.momentum", "sync.quorum"]


def test_a_missing_file_says_how_to_make_one(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"no such file; `p2pdiloco new .*` writes a commented one"):
        read_spec_file(tmp_path / "run.toml")


def test_a_binary_file_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "run.toml"
    path.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(UserError, match="cannot be read as UTF-8 text"):
        read_spec_file(path)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_a_spec_is_read_as_windows_saves_it(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "run.toml"
    path.write_text('name = "a"\r\n[data]\r\npaths = ["café"]\r\n', encoding)
    assert read_spec_file(path).data.paths == ("café",)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (r'data.paths = ["D:\texts\new.txt"]', "data.paths: .* backslash"),
        (r'model.checkpoint = "C:\Users\me"', "line 2.* backslash"),
        ("task = “chat”", "line 2.* typographic quotes"),
        ("seed\xa0= 1", "no-break"),
        ("a = " + "[" * 100_000, "nested more than 32"),
        ("a = " + "[" * 40 + "]" * 40, "nested more than 32"),
        ("a." * 100_000 + "a = 1", "nested more than 32"),
        ("seed = 0x" + "f" * 9000, "not valid TOML"),
        ("#" * 2_000_000, "at most 1,048,576 bytes"),
    ],
    ids=lambda value: value[:20],
)
def test_a_mistyped_file_is_refused_with_the_cause(tmp_path: Path, line: str, words: str) -> None:
    path = tmp_path / "run.toml"
    path.write_text(f'name = "a"\n{line}\n')
    with pytest.raises(UserError, match=words):
        read_spec_file(path)


def test_the_source_follows_from_paths_or_dataset() -> None:
    data = parse_spec('name = "a"\ndata.paths = "notes"', "run.toml").data
    assert (data.source, data.paths) == ("files", ("notes",))
    assert parse_spec('name = "a"\ndata.dataset = "a/b"', "run.toml").data.source == "datasets"
    assert "belong together" in refusal('name = "a"\ndata = {source = "kjv", paths = "notes"}')


def test_a_spec_is_frozen() -> None:
    with pytest.raises(ValueError, match="frozen"):
        setattr(RunSpec(name="a"), "name", "b")  # noqa: B010


def test_canonical_bytes_come_back() -> None:
    spec = complete_spec()
    assert spec_from_bytes(canonical_bytes(spec)) == spec


def test_the_run_id_depends_on_spec_and_owner() -> None:
    spec_bytes = canonical_bytes(complete_spec())
    ids = {
        SignedSpec(spec_bytes, OWNER, b"").run_id,
        SignedSpec(spec_bytes, "cd" * 32, b"").run_id,
        SignedSpec(canonical_bytes(complete_spec("b")), OWNER, b"").run_id,
    }
    assert len(ids) == 3
    assert all(len(run_id) == 32 for run_id in ids)


def test_a_signed_spec_comes_back() -> None:
    signed = signed_spec(complete_spec())
    assert SignedSpec.unpack(signed.pack(), verify, OWNER) == signed
    assert signed.spec == complete_spec()


@pytest.mark.parametrize(
    ("buffer", "words"),
    [
        (b"\xc1", "expected a signed spec in msgpack"),
        (b"\x93\x01\x02\x03", "fields spec, owner and signature"),
        (b"\x00" * 1_100_000, "at most 1048576 bytes, got 1100000"),
    ],
)
def test_garbage_is_not_a_signed_spec(buffer: bytes, words: str) -> None:
    with pytest.raises(PeerError, match=words):
        SignedSpec.unpack(buffer, verify)


def test_an_owner_that_is_no_key_is_refused() -> None:
    with pytest.raises(PeerError, match="64 hex digits"):
        SignedSpec.unpack(SignedSpec(b"{}", "owner", b"").pack(), verify)


def test_another_signature_is_refused() -> None:
    signed = signed_spec(complete_spec())
    forged = SignedSpec(signed.spec_bytes, OWNER, b"forged")
    with pytest.raises(PeerError, match="not signed by its owner"):
        SignedSpec.unpack(forged.pack(), verify)


def test_the_spec_of_another_owner_is_refused() -> None:
    with pytest.raises(PeerError, match=f"signed by {OWNER}, the invite by cdcd"):
        SignedSpec.unpack(signed_spec(complete_spec()).pack(), verify, "cd" * 32)


def test_a_draft_is_not_a_run() -> None:
    with pytest.raises(PeerError, match="a draft, not a run"):
        spec_from_bytes(canonical_bytes(RunSpec(name="a")))


def test_a_spec_in_another_form_is_refused() -> None:
    with pytest.raises(PeerError, match="not in canonical form"):
        spec_from_bytes(canonical_bytes(complete_spec()) + b" ")


@pytest.mark.parametrize(
    ("step", "remedy"), [(1, "update p2pdiloco on this machine"), (-1, "ask its owner to update")]
)
def test_another_protocol_is_refused_before_its_unknown_keys(step: int, remedy: str) -> None:
    other = f'{{"protocol_version":{PROTOCOL_VERSION + step},"unheard_of":1}}'
    with pytest.raises(PeerError, match=f"needs protocol {PROTOCOL_VERSION + step}, .*; {remedy}"):
        spec_from_bytes(other.encode())


@pytest.mark.parametrize("table", ["data", "inner", "outer", "sync", "limits", "security", "end"])
def test_a_spec_signs_every_value_and_is_refused_without_one(table: str) -> None:
    run = complete_spec()
    values = json.loads(canonical_bytes(run))
    assert values["protocol_version"] == PROTOCOL_VERSION
    assert values[table].keys() == dict(getattr(run, table)).keys()
    values[table].popitem()
    with pytest.raises(PeerError, match="not in canonical form"):
        spec_from_bytes(json.dumps(values, sort_keys=True, separators=(",", ":")).encode())


def test_an_unknown_key_is_refused_with_the_version_that_knows_it() -> None:
    values = json.loads(canonical_bytes(complete_spec()))
    values["sync"]["telepathy"] = True
    values["genesis"]["manifest"] = {"versions": {"p2pdiloco": "7.0.0"}}
    with pytest.raises(PeerError, match=r"(?s)sync\.telepathy: unknown key.*p2pdiloco 7\.0\.0"):
        spec_from_bytes(json.dumps(values).encode())


@pytest.mark.parametrize("spec_bytes", [b"", b"[]", b"7", b"\xff", b"[" * 100_000, b"{}"])
def test_garbage_is_not_a_spec(spec_bytes: bytes) -> None:
    with pytest.raises(PeerError):
        spec_from_bytes(spec_bytes)


def test_an_unknown_key_in_a_list_of_tables_is_named() -> None:
    values = json.loads(canonical_bytes(complete_spec()))
    values["genesis"]["tensors"][1]["shade"] = 1
    with pytest.raises(PeerError, match=r"genesis\.tensors\.1\.shade: unknown key; did you mean"):
        spec_from_bytes(json.dumps(values).encode())


@pytest.mark.parametrize("number", [float("nan"), float("-inf")])
def test_a_number_of_a_model_s_configuration_is_finite(number: float) -> None:
    values = json.loads(canonical_bytes(complete_spec()))
    values["genesis"]["config"] = {"model_type": "llama", "rope": [{"theta": number}]}
    with pytest.raises(PeerError, match=r"genesis\.config: numbers must be finite"):
        spec_from_bytes(json.dumps(values).encode())
    draft = f'name = "a"\n[model]\nconfig = {{ model_type = "llama", eps = {number} }}'
    assert refusal(draft).startswith("run.toml: model.config: numbers must be finite, got NaN or")


def test_genesis_must_name_every_fragment() -> None:
    with pytest.raises(ValueError, match="must name 6 fragments, got 1"):
        RunSpec(name="a").with_genesis(genesis(("0" * 64,)))


def test_genesis_must_count_its_parameters() -> None:
    with pytest.raises(ValueError, match="num_parameters must be 12, got 13"):
        genesis(("0" * 64,), num_parameters=13)


def test_differences_name_each_key() -> None:
    ours, theirs = RunSpec(name="a"), RunSpec(name="b", seed=7)
    assert differences(ours, theirs) == ['name: ours "a", theirs "b"', "seed: ours 0, theirs 7"]
    assert differences(ours, ours) == []
