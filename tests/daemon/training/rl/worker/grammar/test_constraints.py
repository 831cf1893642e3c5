"""JSON schemas in the real grammar process, with tokens that are drawn from what it allows."""

import json
import random
from collections.abc import Iterator
from contextlib import closing
from typing import Literal

import psutil
import pytest
from pydantic import BaseModel, ConfigDict, Field
from tiny_checkpoint import END_OF_TURN, write_checkpoint
from transformers import PreTrainedTokenizerBase

from p2pdiloco.data.tokenizing.tokenizer import load_tokenizer
from p2pdiloco_daemon.training.rl.worker.grammar import constraints
from p2pdiloco_daemon.training.rl.worker.grammar.constraints import Grammars

pytestmark = pytest.mark.loopback

VOCABULARY = 400
"""More than the tokenizer has, as in many models."""
OBJECT = '{"type": "object"}'


class Item(BaseModel):
    model_config = ConfigDict(extra="forbid")

    name: str = Field(max_length=4)
    count: int | None = Field(ge=1, le=20)


class Order(BaseModel):
    model_config = ConfigDict(extra="forbid")

    team: Literal["cards", "größe"]
    items: list[Item] = Field(min_length=1, max_length=2)


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory: pytest.TempPathFactory) -> PreTrainedTokenizerBase:
    return load_tokenizer(str(write_checkpoint(tmp_path_factory.mktemp("grammar"))))


@pytest.fixture(scope="module")
def grammars(tokenizer: PreTrainedTokenizerBase) -> Iterator[Grammars]:
    with closing(Grammars(tokenizer, [0, END_OF_TURN], VOCABULARY)) as opened:
        yield opened


def allows(grammars: Grammars, tokenizer: PreTrainedTokenizerBase, text: str) -> bool:
    constraint, tokens = grammars.constraint(OBJECT), [*tokenizer.encode(text), END_OF_TURN]
    return all(constraint.allowed(tokens[:place])[token] for place, token in enumerate(tokens))


@pytest.mark.parametrize("seed", range(4))
def test_any_allowed_tokens_end_in_a_valid_object(
    grammars: Grammars, tokenizer: PreTrainedTokenizerBase, seed: int
) -> None:
    constraint = grammars.constraint(json.dumps(Order.model_json_schema()))
    rng = random.Random(seed)
    answer: list[int] = []
    while answer[-1:] not in ([0], [END_OF_TURN]):
        allowed_V = constraint.allowed(answer)
        assert len(allowed_V) == VOCABULARY and not allowed_V[len(tokenizer) :].any()
        answer.append(rng.choice(allowed_V.nonzero()[:, 0].tolist()))
    Order.model_validate_json(tokenizer.decode(answer[:-1]))


def test_json_is_allowed_in_the_layouts_that_a_model_may_have_learnt(
    grammars: Grammars, tokenizer: PreTrainedTokenizerBase
) -> None:
    value = {"é": [1, {"b": None}]}
    for layout in ({}, {"indent": 4}, {"separators": (",", ":"), "ensure_ascii": False}):
        assert allows(grammars, tokenizer, json.dumps(value, **layout))
    for wrong in ("[]", '{"a": 1', "{" + " " * 100 + "}"):
        assert not allows(grammars, tokenizer, wrong)


@pytest.mark.parametrize(
    ("schema", "cause"),
    [
        ({"type": "array", "uniqueItems": True}, "uniqueItems"),
        ({"type": "integer", "minimum": 2, "maximum": 1}, "Unsatisfiable"),
        ({"$ref": "other.json"}, "other.json"),
        ({"$ref": "#"}, ""),
    ],
    ids=["unsupported", "unsatisfiable", "another file", "only itself"],
)
def test_a_schema_that_cannot_be_enforced_is_refused_with_the_cause(
    grammars: Grammars, schema: object, cause: str
) -> None:
    with pytest.raises(ValueError, match=f"schema cannot be enforced: .*{cause}"):
        grammars.constraint(json.dumps(schema))


def chain_of_references(length: int) -> object:
    links = {
        str(i): {"type": "array", "items": {"$ref": f"#/$defs/{i + 1}"}} for i in range(length)
    }
    return {"$defs": links | {str(length): {}}, "$ref": "#/$defs/0"}


@pytest.mark.parametrize(
    ("schema", "answer_s"),
    [
        (chain_of_references(12_000), constraints.ANSWER_S),
        # This pattern takes about as long as the usual limit, so it gets a twentieth of that.
        ({"type": "string", "pattern": "^((a{1000}){1000}){1000}$"}, constraints.ANSWER_S / 20),
    ],
    ids=["stack", "time"],
)
def test_a_schema_that_ends_the_process_fails_alone(
    grammars: Grammars,
    tokenizer: PreTrainedTokenizerBase,
    monkeypatch: pytest.MonkeyPatch,
    schema: object,
    answer_s: float,
) -> None:
    monkeypatch.setattr(constraints, "ANSWER_S", answer_s)
    other, begun = grammars.constraint(OBJECT), tokenizer.encode('{"a":')
    before_V = other.allowed(begun)
    with pytest.raises(ValueError, match="too much time or memory"):
        grammars.constraint(json.dumps(schema))
    assert other.allowed(begun).equal(before_V) and not other.failure
    process = grammars._process
    with pytest.raises(ValueError, match="too much time or memory"):
        grammars.constraint(json.dumps(schema))
    assert grammars._process is process


def test_a_schema_is_not_blamed_for_a_kill(
    grammars: Grammars, monkeypatch: pytest.MonkeyPatch
) -> None:
    constraint = grammars.constraint(OBJECT)
    child = psutil.Process(grammars._process._child.pid)
    child.suspend()
    send = grammars._process.send
    monkeypatch.setattr(grammars._process, "send", lambda command: (send(command), child.kill()))
    constraint.allowed(())
    assert "was killed" in constraint.failure
    assert not grammars.constraint(OBJECT).failure


def test_a_process_that_hangs_fails_its_answer(tokenizer: PreTrainedTokenizerBase) -> None:
    with closing(Grammars(tokenizer, [END_OF_TURN], VOCABULARY)) as grammars:
        constraint = grammars.constraint(OBJECT)
        process = grammars._process
        psutil.Process(process._child.pid).suspend()
        process._socket.settimeout(0.05)
        assert constraint.allowed(()).all()
        assert "cannot be enforced" in constraint.failure
        assert process.has_ended


def test_an_installation_without_llguidance_says_so(
    tokenizer: PreTrainedTokenizerBase, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(constraints, "find_spec", lambda _name: None)
    with pytest.raises(ValueError, match="llguidance is missing"):
        Grammars(tokenizer, [END_OF_TURN], VOCABULARY).constraint(OBJECT)
