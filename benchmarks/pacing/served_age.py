"""How old is the model that answers during a LoRA run?

    python -m benchmarks.pacing.served_age gsm8k-train.jsonl

`train --rollouts` and one `join` run on loopback, with one thread each and otherwise default
settings. From the first merge on, a client asks the page of `train` for one short completion after
the other, with a pause between them.

An answer's age is the time from the oldest merge that its first token lacks until the client has
all of it; 0 if it lacks none. A merge is dated to the last look at the node's status without it.
"""

import argparse
import json
import re
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.finetuning.scores import Owner
from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.reporting import machine, table, write
from benchmarks.links.options import common_parser, working_directory
from p2pdiloco_bootstrap.membership.invite import PREFIX
from p2pdiloco_daemon.cli.demo import CHAT_MODEL
from p2pdiloco_daemon.status.api_routes import COMPLETIONS_PATH
from p2pdiloco_daemon.status.view import JsonObject

POLL_S, PAUSE_S = 0.25, 1.0
QUESTION = {"prompt": "What is 17 + 25?", "max_tokens": 4, "seed": 0}


class Look(NamedTuple):
    at: float
    merges: int
    period_s: float


class Answer(NamedTuple):
    at: float
    version: int
    took_s: float


def age_s(answer: Answer, looks: Sequence[Look]) -> float:
    """`looks` must begin before any merge that the answer lacks, and end after the answer."""
    current_at = max(look.at for look in looks if look.merges <= answer.version)
    return max(0.0, answer.at - current_at)


def _look(owner: Owner) -> Look:
    at, status = time.monotonic(), owner.get()
    merges = sum(max(0, fragment["head_version"]) for fragment in status["fragments"])
    return Look(at, merges, (status["plan"] or {}).get("period_s", 0.0))


def _ask_until(owner: Owner, end: float) -> list[Answer | None]:
    """Returns None for each request that was refused."""
    page = re.findall(r"the status page is at (\S+)/\n", owner.words())[0]  # not its node's
    body, headers = json.dumps(QUESTION).encode(), {"Content-Type": "application/json"}
    request = urllib.request.Request(page + COMPLETIONS_PATH, body, headers)
    answers: list[Answer | None] = []
    while (asked_at := time.monotonic()) < end:
        try:
            version = json.loads(owner.ask(request))["choices"][0]["policy_versions"][0]
            answers.append(Answer(at := time.monotonic(), version, at - asked_at))
        except urllib.error.HTTPError:
            answers.append(None)
        time.sleep(PAUSE_S)
    return answers


def _watch(owner: Owner, seconds: float) -> JsonObject:
    owner.until("its worker", lambda status: (status["rollouts"] or {}).get("state") == "serving")
    looks = [Look(time.monotonic(), 0, 0.0)]
    while not looks[-1].merges:
        time.sleep(POLL_S)
        looks.append(_look(owner))
    with ThreadPoolExecutor(1) as client:
        asking = client.submit(_ask_until, owner, time.monotonic() + seconds)
        while not asking.done():
            time.sleep(POLL_S)
            looks.append(_look(owner))
    answers = [answer for answer in asking.result() if answer]
    return {
        "merges": looks[-1].merges,
        "period_s": round(median(look.period_s for look in looks if look.merges), 2),
        "refused": asking.result().count(None),
        "answer_s": round(median(answer.took_s for answer in answers), 2),
        "ages_s": [round(age_s(answer, looks), 2) for answer in answers],
    }


def _measure(options: argparse.Namespace, work: Path) -> JsonObject:
    what = ["--model", options.model, "--data", str(options.data), "--rollouts", "--wait-for", "2"]
    where = ["--listen", "127.0.0.1", "--port", "0", "--status-port", "0", "--no-upnp"]
    changes = [f"--set={each}" for each in options.set]
    words = ["train", str(work / "run.toml"), *what, *where, *changes, "--threads", "1"]
    with ExitStack() as stack:
        stack.callback((owner := Owner(work / "owner", words)).end)
        stack.callback(NodeProcess(work / "friend", owner.line_starting(PREFIX)).end)
        return _watch(owner, options.seconds) | machine()


def report(found: JsonObject) -> str:
    ages_s = found["ages_s"]
    times_s = {
        "period": found["period_s"],
        "median answer": found["answer_s"],
        "median age": median(ages_s),
        "greatest age": max(ages_s),
    }
    cells = {"merges": found["merges"], "answers": len(ages_s), "refused": found["refused"]}
    cells |= {name: f"{seconds:.1f} s" for name, seconds in times_s.items()}
    return f"# Age of the served model\n\n{table([*cells], [[*cells.values()]])}"


def main() -> None:
    parser = common_parser(__doc__, seconds=100)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default=CHAT_MODEL)
    options = parser.parse_args()
    with working_directory("served_age", options.keep) as work:
        found = _measure(options, work)
    write(options.output / "pacing" / "served_age", found, report(found), {"options": options})


if __name__ == "__main__":
    main()
