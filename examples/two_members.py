"""An owner and a friend fine-tune one model together, both on this machine.

This is `make example`. It runs the two commands that they would type in two homes, and passes the
invite from one to the other. Further arguments go to `p2pdiloco train`.
"""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import termios
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from huggingface_hub.constants import HF_HOME

COMMAND = str(Path(sys.executable).with_name("p2pdiloco"))
FOLDER = Path("_build/example")
"""Everything that both members write. Each start replaces it."""
CHATS = Path(__file__).with_name("chats.jsonl")
NUM_FACTS = 5
"""The file begins with facts about p2pdiloco. Two slow cores learn this many in about a minute."""
NUM_EVERYDAY = 7
"""It ends with everyday chats, without which the model would answer everything with those facts."""
THREADS = max(1, (os.cpu_count() or 1) // 2)

TRAIN = [
    *("train", str(FOLDER / "chats.toml")),
    *("--model", "HuggingFaceTB/SmolLM2-135M-Instruct", "--data", str(FOLDER / CHATS.name)),
    *("--invite", "anna", "--wait-for", "2", "--epochs", "10"),
    *("--listen", "127.0.0.1", "--no-upnp", "--threads", str(THREADS)),
]
JOIN_OPTIONS = [
    *("--listen", "127.0.0.1:0", "--no-upnp", "--port", "0"),
    *("--threads", str(THREADS), "--serve-hours", "0"),
]
INVITE = re.compile(rb"(p2pdiloco:[\w-]{40,})\s")
LEAVE_S = 15.0


def main() -> int:
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    chats = CHATS.read_bytes().splitlines(keepends=True)
    (FOLDER / CHATS.name).write_bytes(b"".join(chats[:NUM_FACTS] + chats[-NUM_EVERYDAY:]))
    os.environ.update(environment())
    # Ctrl-C reaches the owner too, whose last words should still be shown.
    signal.signal(signal.SIGINT, lambda _number, _frame: None)

    words = [*TRAIN, *sys.argv[1:]]
    print(f"$ p2pdiloco {shlex.join(words)}", flush=True)
    # Through a terminal of its own, the owner still draws its progress bar.
    ours, theirs = open_terminal() if sys.stdout.isatty() else os.pipe()
    owner = subprocess.Popen([COMMAND, *words], stdout=theirs, stderr=theirs)
    os.close(theirs)
    friend = None
    seen = b""
    try:
        for output in show(ours):
            if friend is None:
                seen += output
                invite = INVITE.search(seen)
                friend = join(invite[1].decode()) if invite else None
        return owner.wait()
    finally:
        for member in filter(None, (friend, owner)):
            stop(member)


def environment() -> dict[str, str]:
    """Gives the members a home of their own, apart from the user's runs. Downloads are shared."""
    home = str(FOLDER.absolute())
    return {"HOME": home, "XDG_DATA_HOME": home, "HF_HOME": HF_HOME, "P2PDILOCO_RELAYS": "none"}


def open_terminal() -> tuple[int, int]:
    """Returns the two ends of a new terminal that is as large as ours."""
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, termios.tcgetwinsize(sys.stdout))
    return ours, theirs


def show(fd: int) -> Iterator[bytes]:
    """Copies the owner's output to ours, and yields each piece."""
    with suppress(OSError):  # A terminal ends with an error in place of an empty read.
        while output := os.read(fd, 1 << 16):
            sys.stdout.buffer.write(output)
            sys.stdout.buffer.flush()
            yield output


def join(invite: str) -> subprocess.Popen[bytes]:
    with (FOLDER / "anna.log").open("wb") as log:
        command = [COMMAND, "join", invite, *JOIN_OPTIONS]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def stop(member: subprocess.Popen[bytes]) -> None:
    member.terminate()
    try:
        member.wait(LEAVE_S)
    except subprocess.TimeoutExpired:
        member.kill()


if __name__ == "__main__":
    sys.exit(main())
