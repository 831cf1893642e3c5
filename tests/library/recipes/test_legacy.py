"""Files without the key `defaults` keep their meaning, and their owners are told."""

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.recipes import draft_warnings, merge_rule_warning, with_defaults
from p2pdiloco.spec import RunSpec
from p2pdiloco.spec.toml import differences, parse_spec


def draft(text: str = "") -> RunSpec:
    return parse_spec(f'name = "run"\n{text}', "run.toml")


@pytest.mark.parametrize("text", ["", "sync.quorum = 2", 'sync.wire = "sparse"'])
def test_a_new_run_is_sparse_and_adaptive(text: str) -> None:
    spec = with_defaults(draft(text))
    assert (spec.sync.wire, spec.sync.merge, spec.sync.adaptive) == ("sparse", "mean", True)
    assert spec.sync.keep_in_flight > 0 and not spec.rounds.stores_momentum
    assert spec.rounds.autoscales and spec.inner.schedule == "linear"


def test_a_file_that_0_2_0_wrote_keeps_its_meaning() -> None:
    keys = 'sync = {adaptive = true, keep_in_flight = 0.75}\ninner.schedule = "constant"'
    spec = with_defaults(draft(keys))
    assert (spec.sync.merge, spec.sync.error_lookahead) == ("senders", 0.25)
    assert (spec.outer.learning_rate, spec.inner.muon_learning_rate) == (0.7, 0.02)


@pytest.mark.parametrize(
    "text",
    [
        'sync.wire = "int8"',
        "sync.inner_steps = 30",
        "outer.momentum = 0.9",
        'sync.strategy = "gossip"\nsync.inner_steps = 30',
    ],
)
def test_a_draft_that_was_tuned_for_the_papers_algorithm_keeps_its_tuning(text: str) -> None:
    assert with_defaults(draft(text)).model_dump(exclude={"security"}) == draft(text).model_dump()


@pytest.mark.parametrize(
    ("text", "members_only", "robust"),
    [
        ("", True, True),
        ('sync.wire = "int8"', True, True),
        ("sync.num_fragments = 1\n[rl]", True, True),
        ('sync.strategy = "gossip"', True, False),
        ("security.members_only = false", False, True),
    ],
)
def test_a_new_run_defends_itself(text: str, members_only: bool, robust: bool) -> None:
    security = with_defaults(draft(text)).security
    assert (security.members_only, security.robust) == (members_only, robust)


@pytest.mark.parametrize(("wire", "merge"), [("sparse", "rda"), ("int8", "senders")])
def test_a_codec_with_the_wrong_merge_rule_is_named(wire: str, merge: str) -> None:
    assert merge in merge_rule_warning(draft(f'sync.wire = "{wire}"\nsync.merge = "{merge}"'))
    assert merge_rule_warning(with_defaults(draft(f'sync.wire = "{wire}"'))) is None


def test_what_the_owner_sets_is_never_replaced() -> None:
    spec = with_defaults(draft("sync.keep_in_flight = 0\ninner.learning_rate = 0.02"))
    assert (spec.sync.keep_in_flight, spec.inner.learning_rate) == (0, 0.02)
    assert spec.inner.optimizer == "adamw"


@pytest.mark.parametrize("started", [draft(), with_defaults(draft())])
def test_the_file_of_a_started_run_still_describes_it(started: RunSpec) -> None:
    assert differences(with_defaults(draft(), started), started) == []


@pytest.mark.parametrize(
    ("text", "cause", "lost"),
    [
        ("outer.learning_rate = 0.7", "outer.learning_rate", "sparse payloads, adaptive rounds"),
        ("sync.inner_steps = 30", "sync.inner_steps", "autoscale, Muon"),
        ("sync.adaptive = false", "sync.adaptive", "sparse payloads"),
        ("sync.keep_in_flight = 0.75", "sync.keep_in_flight", "without autoscale."),
        ("inner.learning_rate = 0.003", "inner.learning_rate", "without Muon."),
        ('sync = {strategy = "gossip", inner_steps = 30}', "sync.inner_steps", "sparse mixing"),
    ],
)
def test_a_fallback_is_told_with_its_cause_and_its_cure(text: str, cause: str, lost: str) -> None:
    [warning] = draft_warnings(draft(text))
    assert cause in warning and lost in warning and warning.endswith('defaults = "0.8"')


@pytest.mark.parametrize(
    "text", ["", "sync.quorum = 2", "inner.autoscale = false", "sync.num_fragments = 1\n[rl]"]
)
def test_a_file_that_loses_nothing_unasked_is_not_warned(text: str) -> None:
    assert draft_warnings(draft(text)) == []


IMAGES = 'task = "vision"\ndata = {source = "files", paths = ["photos"]}\n'


@pytest.mark.parametrize(
    ("keys", "rounds"),
    [
        ("", (3, 3)),
        (IMAGES + 'model.preset = "tiny-vit"', (4, 4)),
        ("sync.num_fragments = 8", (8, 8)),
        ('model.checkpoint = "some/model"', (6, 6)),
    ],
)
def test_a_new_model_gets_the_shortest_rounds(keys: str, rounds: tuple[int, int]) -> None:
    sync = with_defaults(draft(keys)).sync
    assert (sync.inner_steps, sync.num_fragments) == rounds


@pytest.mark.parametrize(
    ("keys", "optimizer"),
    [
        ('model.preset = "tiny-vit"', "muon"),
        ('model.config = {model_type = "vit"}', "muon"),
        ('model.preset = "tiny-resnet"', "adamw"),
        ('model.preset = "tiny-vit"\ninner.learning_rate = 0.002', "adamw"),
    ],
)
def test_a_new_classifier_gets_the_optimizer_of_its_kind(keys: str, optimizer: str) -> None:
    spec = with_defaults(draft(IMAGES + keys))
    assert spec.inner.optimizer == optimizer


def test_a_vit_that_was_started_with_adamw_keeps_it() -> None:
    vit = IMAGES + 'model.preset = "tiny-vit"\n'
    started = with_defaults(draft(vit + 'inner.optimizer = "adamw"'))
    assert differences(with_defaults(draft(vit), started), started) == []


def test_robust_merges_are_refused_where_nothing_would_enforce_them() -> None:
    with pytest.raises(UserError, match="robust needs a synchronizer"):
        draft('sync.strategy = "gossip"\nsecurity.robust = true')
