"""An owner and three friends do three runs in a row, and no friend types a second command."""

import signal
from collections.abc import Callable, Mapping
from pathlib import Path

from tiny_checkpoint import write_chats, write_checkpoint

from benchmarks.harness.daemons import PATIENCE_S, PagedDaemon
from benchmarks.harness.friends import Home, invites_of, until_exported, until_waiting
from p2pdiloco_daemon.cli.main import main

FRIENDS = ("anna", "ben", "cyd")
SECRET_NAME = "salaries"


def inputs_of(owner: Home, name: str) -> list[str]:
    """Returns the words of `train` for a short run on a data file of this name."""
    base = owner.folder / "base"
    if not base.exists():
        write_checkpoint(base)
    data = write_chats(owner.folder / f"{name}.jsonl", 24)
    return [str(data.with_suffix(".toml")), f"--model={base}", f"--data={data}", "--epochs=1"]


def has_heard_of(home: Home, name: str) -> bool:
    """Returns whether any file of this home holds the name, be it a spec or a log."""
    files = (path for path in home.folder.rglob("*") if path.is_file())
    return any(name.encode() in path.read_bytes() for path in files)


def play(
    owner: Home,
    homes: Mapping[str, Home],
    before_second: Callable[[], None] = lambda: None,
    during_third: Callable[[PagedDaemon], None] = lambda _: None,
) -> None:
    """Anna sleeps through the second run, Ben is not named for the third, and Cyd is revoked."""
    first = owner.train(*inputs_of(owner, "sums"), "--invite", *FRIENDS, "--wait-for=4")
    invites = invites_of(first)
    anna, ben, cyd = (homes[name].join(invites[name], "--follow") for name in FRIENDS)
    until_exported(first)
    for friend in (anna, ben, cyd):
        until_waiting(friend, ["It has trained sums."])

    anna.process.send_signal(signal.SIGSTOP)
    before_second()
    second = owner.train(str(owner.folder / "sums.toml"), "--lr=1e-4", "--wait-for=3")
    assert tuple(invites_of(second)) == FRIENDS
    assert "anna, ben, cyd are members already" in second.words()
    directory = Path(second.get()["directory"])
    until_exported(second)
    for friend in (ben, cyd):
        until_waiting(friend, ["It has trained sums-2, sums."])
    assert main(["revoke", "cyd", "--dir", str(directory)]) == 0

    third = owner.train(*inputs_of(owner, SECRET_NAME), "--invite", "anna", "cyd", "--wait-for=2")
    third.line_starting("reached at ")
    assert "anna is a member already" in third.words() and "cyd was revoked" in third.words()
    assert cyd.process.wait(PATIENCE_S) == 2 and "has revoked this machine's" in cyd.words()
    during_third(third)
    anna.process.send_signal(signal.SIGCONT)
    until_exported(third)

    until_waiting(anna, [f"It has trained {SECRET_NAME}, sums."])
    until_waiting(ben, ["It has trained sums-2, sums."])
    assert [has_heard_of(homes[name], SECRET_NAME) for name in FRIENDS] == [True, False, False]
    assert [len(homes[name].nodes) for name in FRIENDS] == [2, 2, 2]
