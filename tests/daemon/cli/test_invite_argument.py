"""An invite is one argument again, however the shell has cut up what was pasted."""

import pytest

from p2pdiloco.errors import UserError
from p2pdiloco_bootstrap.membership.identity import Identity
from p2pdiloco_bootstrap.membership.invite import make_invite, read_invite
from p2pdiloco_daemon.cli.pasted_invite import with_whole_invite

OWNER = Identity.from_secret(bytes(32))
INVITE = make_invite(OWNER, "a" * 64, ["/ip4/127.0.0.1/tcp/1"], 2_000_000_000, OWNER)
LINES = [INVITE[i : i + 40] for i in range(0, len(INVITE), 40)]
DASH = INVITE.index("-")


@pytest.mark.parametrize(
    "pasted",
    [
        [INVITE],
        [f"<{INVITE}>", "."],
        LINES,
        [word for line in LINES for word in (">", line)],
        [INVITE[:DASH], INVITE[DASH:]],
        ["$", "p2pdiloco", "join", *LINES],
        [".venv/bin/p2pdiloco", "join", INVITE],
        [f"- p2pdiloco join {INVITE}"],
        ["P2pdiloco:", INVITE.partition(":")[2]],
    ],
    ids=range(9),
)
def test_the_invite_is_one_argument_and_the_options_stay(pasted: list[str]) -> None:
    before, after = ["doctor", "--dir", "p2pdiloco"], ["--listen", "127.0.0.1:0"]
    assert with_whole_invite(["join", *pasted]) == ["join", INVITE]
    assert with_whole_invite([*before, *pasted, *after]) == [*before, INVITE, *after]


def test_a_split_invite_that_lacks_a_line_is_called_damaged() -> None:
    _, invite, *options = with_whole_invite(["join", *LINES[:-1], "--port", "0"])
    assert options == ["--port", "0"]
    with pytest.raises(UserError, match="damaged on the way"):
        read_invite(invite)


@pytest.mark.parametrize(
    "words", [[], ["join"], ["join", "--dir", "p2pdiloco:x", "y"], ["export", "a/p2pdiloco:x", "b"]]
)
def test_other_arguments_are_left_alone(words: list[str]) -> None:
    assert with_whole_invite(words) == words


@pytest.mark.parametrize("options", ["--threads 4", "--upload=5mbit --no-upnp"])
def test_a_node_does_not_start_without_the_options_inside_the_quotes(options: str) -> None:
    with pytest.raises(UserError, match="is inside the quotes"):
        with_whole_invite(["join", f"p2pdiloco join {INVITE} {options}"])
