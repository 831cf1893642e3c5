"""What merges cost real daemons, with an adapter as large as that of an 8 B model.

    python -m benchmarks.node.merges [--members 2 4] [--seconds 45] [--step-s 2]

A bootstrap peer and members with uplinks of 20 Mbit/s train LoRA of rank 256 on a small random
Llama. That adapter has 20 M values, as rank 8 has on Llama 3.1 8B. The learners sleep through each
step and add noise, so they leave the cores to the daemons, as a GPU does. Linux only.

The measurement starts once all members train and each fragment has been merged again. Figures are
means over the members. CPU time is that of a daemon without its children, divided by all merges of
a fragment, whoever made them. The time of a round is the one that the members' plans show, from
the invitation to the applied merge, with any wait for the end of a step. Its transfers are one
contribution and one merge at the uplink's rate; round trips take no time on loopback.
With more members than cores, rounds also wait for a core.
"""

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import transformers
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

from benchmarks.harness.daemons import NodeProcess
from benchmarks.harness.launchers import EXECUTED, Executed
from benchmarks.harness.paced_learner import STEP_VARIABLE
from benchmarks.harness.reporting import RESULTS, machine, table, write
from benchmarks.harness.swarm import Swarm
from benchmarks.harness.timed_node import Job, read_jobs
from p2pdiloco.spec import RunSpec
from p2pdiloco_daemon.status.view import JsonObject
from p2pdiloco_daemon.system.disk import tree_written_bytes

UPLINK_MBIT = 20
SAMPLE_S = 1.0
DRAFT = """name = "merges"
[model]
checkpoint = "{inputs}/base"
[adapter]
rank = 256
[data]
source = "files"
paths = ["{inputs}/chats.jsonl"]
sequence_length = 64
[end]
epochs = {epochs}
"""
STAGES = {
    "snapshot": ("move_out", "rebased"),
    "encode": ("encode_with_error", "encode_outer_gradient"),
    "check": ("check_contribution", "payload_digest", "cosine", "size_of", "direction_findings"),
    "merge": ("make_merge", "make_aggregate"),
    "follow": ("follow",),
    "audit": ("audit",),
    "install": ("write",),
}
"""The functions of each stage. All else, such as the event loop and the disk, is "other"."""


def write_inputs(folder: Path) -> None:
    """Writes a random base with a tokenizer of bytes, and short chats."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    inner = Tokenizer(models.BPE({name: index for index, name in enumerate(alphabet)}, []))
    inner.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=inner, eos_token="</s>")
    tokenizer.chat_template = (
        "{% for turn in messages %}{{ turn.role }}:{{ turn.content }}</s>{% endfor %}"
        "{% if add_generation_prompt %}assistant:{% endif %}"
    )
    tokenizer.save_pretrained(folder / "base")
    config = transformers.AutoConfig.for_model(
        "llama",
        vocab_size=len(tokenizer),
        hidden_size=512,
        intermediate_size=1408,
        num_hidden_layers=8,
        num_attention_heads=8,
        bos_token_id=None,
        eos_token_id=tokenizer.eos_token_id,
    )
    transformers.set_seed(0)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder / "base")
    with (folder / "chats.jsonl").open("w") as file:
        for number in range(2000):
            question = {"role": "user", "content": f"Twice {number}?"}
            answer = {"role": "assistant", "content": f"It is {2 * number}."}
            print(json.dumps({"messages": [question, answer]}), file=file)


def measure(
    draft: str, num_members: int, options: argparse.Namespace
) -> tuple[RunSpec, JsonObject]:
    """Runs one swarm, and returns its signed spec and its figures."""
    with (
        tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=options.dir) as root,
        Swarm(Path(root), draft, launcher=EXECUTED) as swarm,
    ):
        logs = [Path(root, f"member{index}.jobs") for index in range(num_members)]
        for log in logs:
            pace = ("env", f"{STEP_VARIABLE}={options.step_s}")
            timed = (sys.executable, "-P", "-m", "benchmarks.harness.timed_node", str(log))
            swarm.join(
                log.stem,
                *("--device", "cpu", "--upload", f"{UPLINK_MBIT}mbit"),
                invite=swarm.first.invite_for(log.stem),
                launcher=Executed((*pace, *timed)),
            )
        swarm.wait_until_together()
        swarm.wait_for_merges(1)
        return swarm.first.spec, _watch(swarm.living(), logs, options.seconds)


def _watch(nodes: Sequence[NodeProcess], logs: Sequence[Path], seconds: float) -> JsonObject:
    before = _counters(nodes)
    started = time.monotonic()
    memory = []
    while time.monotonic() < started + seconds:
        time.sleep(SAMPLE_S)
        memory.append([node.daemon().memory_info().rss for node in nodes])
    used = {name: value - before[name] for name, value in _counters(nodes).items()}
    ended = time.monotonic()
    jobs = [job for log in logs for job in read_jobs(log) if started < job.ended <= ended]
    stages_s = {
        stage: sum(job.cpu_s for job in jobs if job.function in functions) / used["merges"]
        for stage, functions in STAGES.items()
    }
    cpu_s = used["cpu_s"] / used["merges"]
    plans = [node.get()["plan"] for node in nodes]
    round_bytes = _payload_bytes(jobs, "check_contribution") + _payload_bytes(jobs, "follow")
    return {
        "merges": used["merges"] / len(nodes),
        "density": fmean(plan["density"] for plan in plans),
        "cpu_s": cpu_s,
        "stages_s": stages_s | {"other": cpu_s - sum(stages_s.values())},
        "round_s": fmean(plan["sync_s"] for plan in plans),
        "transfers_s": 8 * round_bytes / (UPLINK_MBIT * 1e6),
        "mean_memory_bytes": fmean(map(fmean, memory)),
        "peak_memory_bytes": fmean(map(max, zip(*memory, strict=True))),
        "written_bytes": used["written_bytes"] / len(nodes),
    }


def _counters(nodes: Sequence[NodeProcess]) -> dict[str, float]:
    return {
        "merges": sum(node.get()["merges_total"] for node in nodes),
        "cpu_s": sum(sum(node.daemon().cpu_times()[:2]) for node in nodes),
        "written_bytes": sum(tree_written_bytes(node.process.pid) or 0 for node in nodes),
    }


def _payload_bytes(jobs: Sequence[Job], function: str) -> float:
    return fmean(job.payload_bytes for job in jobs if job.function == function)


def report(result: JsonObject, options: argparse.Namespace) -> str:
    columns = [_column(arm) for arm in result["arms"].values()]
    rows = [[name, *(column[name] for column in columns)] for name in columns[0]]
    return (
        f"An adapter of 20 M values for {options.seconds:g} s, with steps of {options.step_s:g} s "
        f"and uplinks of {UPLINK_MBIT} Mbit/s; {result['cpus']} cores, load average "
        f"{result['load_average']}.\n\n{table(['', *result['arms']], rows)}"
    )


def _column(arm: JsonObject) -> dict[str, str]:
    return {
        "merges of a fragment": f"{arm['merges']:.0f}",
        "density": f"{arm['density']:.3f}",
        "CPU time per merge, ms": f"{1000 * arm['cpu_s']:,.0f}",
        **{f"- {stage}": f"{1000 * each:,.0f}" for stage, each in arm["stages_s"].items()},
        "a round, s": f"{arm['round_s']:.2f}",
        "its transfers, s": f"{arm['transfers_s']:.2f}",
        "mean memory (RSS), MB": f"{arm['mean_memory_bytes'] / 1e6:,.0f}",
        "peak memory, MB": f"{arm['peak_memory_bytes'] / 1e6:,.0f}",
        "written, MB": f"{arm['written_bytes'] / 1e6:,.1f}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="What merges cost at a real adapter's size.")
    parser.add_argument("--members", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--seconds", type=float, default=45.0, help="how long to measure each arm")
    parser.add_argument("--step-s", type=float, default=2.0, help="the time of a learner's step")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="a folder on a disk")
    parser.add_argument("--output", type=Path, default=RESULTS, metavar="DIR", help="for results")
    options = parser.parse_args()
    arms = {}
    with tempfile.TemporaryDirectory(prefix="p2pdiloco-benchmark-", dir=options.dir) as name:
        inputs = Path(name)
        write_inputs(inputs)
        for num_members in options.members:
            spec, figures = measure(DRAFT.format(inputs=inputs, epochs=10.0), num_members, options)
            arms[f"{num_members} members"] = figures
            print(f"{num_members} members: {_column(figures)}", flush=True)
    result = machine() | {"arms": arms}
    settings = {
        "sync": spec.sync,
        "outer": spec.outer,
        "security": spec.security,
        "options": options,
    }
    write(options.output / "merges", result, report(result, options), settings)


if __name__ == "__main__":
    main()
