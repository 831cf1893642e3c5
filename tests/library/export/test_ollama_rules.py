"""Names and releases are judged as Ollama judges them."""

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.export.ollama_rules import (
    full_name,
    name_for_earlier,
    require_release,
    require_valid_name,
)

NAMES = ["a", "_a", "My.Model-2", "ada/tuned:v2.1", "hf.co/ada/tuned", "my-cloud", "a" * 80]


@pytest.mark.parametrize("name", NAMES)
def test_a_name_and_that_of_its_earlier_model_are_taken(name: str) -> None:
    require_valid_name(name)
    require_valid_name(name_for_earlier(name, "2980e547991b", []))


def test_an_earlier_model_takes_no_name_that_another_has() -> None:
    taken = ["a:latest", "A:earlier-29", "a:earlier-29-2"]
    assert name_for_earlier("a:v1", "29", taken) == "a:earlier-29-3"


@pytest.mark.parametrize(
    ("run_name", "tag"),
    [("chats", "chats"), ("taken", "taken-1"), ("latest", "latest-1"), ("my-cloud", "my-cloud-1")],
)
def test_an_earlier_model_is_named_after_its_run_where_that_works(run_name: str, tag: str) -> None:
    names = (run_name, f"{run_name}-1")
    assert name_for_earlier("a:v1", "29", ["a:v1", "a:Taken"], names) == f"a:{tag}"


@pytest.mark.parametrize(
    "name", ["", "my model", "-h", "a\n", "ä", "a:", "a:b:c", "a.b/c", "a/b/c/d", "./a", "a" * 81]
)
def test_a_name_that_ollama_cannot_create_is_refused(name: str) -> None:
    with pytest.raises(UserError, match="takes a name"):
        require_valid_name(name)


@pytest.mark.parametrize("name", ["a:cloud", "a:8b-cloud", "a:CLOUD", "a:local"])
def test_a_name_that_ollama_would_look_for_elsewhere_is_refused(name: str) -> None:
    with pytest.raises(UserError, match="another tag"):
        require_valid_name(name)


@pytest.mark.parametrize("name", ["Tuned", "library/tuned", "registry.ollama.ai/library/tuned"])
def test_all_spellings_of_a_name_mean_one_model(name: str) -> None:
    assert full_name(name) == full_name("tuned:latest")


@pytest.mark.parametrize("name", ["tuned:v2", "ada/tuned", "tuned-2", "host:5000/library/tuned"])
def test_another_part_of_a_name_means_another_model(name: str) -> None:
    assert full_name(name) != full_name("tuned")


def test_a_release_from_before_the_architecture_is_refused() -> None:
    with pytest.raises(UserError, match=r"needs 0\.6\.6 or later"):
        require_release("qwen3", "0.6.5")


@pytest.mark.parametrize(
    ("model_type", "release"), [("qwen3", "0.6.6"), ("qwen3", "0.10.0"), ("bloom", "0.1.0")]
)
def test_a_release_that_may_run_the_architecture_is_taken(model_type: str, release: str) -> None:
    require_release(model_type, release)
