"""Our own name is checked with a reason, and a peer's is shown only if it would pass."""

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco.protocol.ids import sentence
from p2pdiloco.protocol.names import checked_name, name_and_id, shown_name, with_names

PEER = "12D3KooWEpAAS3XUn87yjTN6JLNvb4YavvZTDoqefWnzs4dsHHEv"
SHORT = PEER[-8:]


@pytest.mark.parametrize(
    "name", ["kitchen", "Ann's PC #2", "Zoë", "gpu-01.lab", "台所", "रसोई", "مطبخ", "x" * 32]
)
def test_a_name_in_any_script_arrives_as_it_was_given(name: str) -> None:
    assert shown_name(PEER, sentence(checked_name(name))) == name
    assert name_and_id(PEER, name) == f"{name} ({SHORT})"


def test_spaces_and_forms_of_letters_are_normalized() -> None:
    assert checked_name("  Zoe\u0308\u00a0 \uff30C ") == "Zoë PC"


@pytest.mark.parametrize(
    ("name", "reason"),
    [
        ("", "no letter or digit"),
        (" - ", "no letter or digit"),
        ("x" * 33, "33 characters"),
        ("two\nlines", "contains"),
        ("\x1b[31mred", "contains"),
        ("abc\u202edef", "u202e"),
        ("zero\u200bwidth", "u200b"),
        ("\u3164", "contains"),
        ("a" + "\u0489" * 20, "accents"),
        ("ann (this node)", r"'\('"),
        ("ann \uff08owner\uff09", r"'\('"),
        ("<b>ann</b>", "'<'"),
        ("not utf-8 \udcff", "udcff"),
    ],
)
def test_a_name_that_could_mislead_is_refused_and_never_shown(name: str, reason: str) -> None:
    with pytest.raises(UserError, match=reason) as refusal:
        checked_name(name)
    assert str(refusal.value).isprintable()
    assert shown_name(PEER, name) == name_and_id(PEER, name) == SHORT


def test_a_node_that_claims_the_id_of_another_is_shown_with_its_own() -> None:
    assert name_and_id(PEER, "3fKq9xZa") == f"3fKq9xZa ({SHORT})"


def test_a_node_of_an_earlier_release_is_shown_by_its_short_id() -> None:
    assert name_and_id(PEER, SHORT) == SHORT


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("3fKq9xZa is banned", "anna (3fKq9xZa) is banned"),
        (f"12D3KooW{'a' * 36}3fKq9xZa: timeout", "anna (3fKq9xZa): timeout"),
        (f"/p2p/12D3KooW{'a' * 36}3fKq9xZa", None),
        ("member anna (3fKq9xZa) is here", None),
        ("member 3fKq9xZa (calls itself anna) is here", None),
        ("a stranger, and 7bbbbbbb with an unfit name", None),
    ],
)
def test_a_message_gets_each_name_once(text: str, expected: str | None) -> None:
    names = {"3fKq9xZa": "anna", "7bbbbbbb": "\x1b[2J"}
    assert with_names(text, names) == (expected or text)
