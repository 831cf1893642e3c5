"""The ranks of a script are one learner, beside learners with one device."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import torch
from attached import EXAMPLES, attach, running, tokens_merged, train_until
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from two_ranks import on_two_ranks

import p2pdiloco
from benchmarks.harness.daemons import PATIENCE_S, wait_until
from p2pdiloco.models.attached import ModuleState
from p2pdiloco.models.fragment_tensors import whole
from p2pdiloco_daemon.workflows.export.checkpoint import export_checkpoint

pytestmark = [pytest.mark.loopback, pytest.mark.slow]


def small_model(width: int = 5) -> nn.Module:
    frozen = nn.Linear(3, width).requires_grad_(False)
    return nn.Sequential(frozen, nn.BatchNorm1d(width), nn.Tanh(), nn.Linear(width, 1))


def step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    inputs = torch.randn(8, 3)
    (model(inputs) - inputs[:, :1]).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def train_two_groups_to_the_end(root: str) -> None:
    signal.alarm(int(PATIENCE_S))
    torch.manual_seed(torch.distributed.get_rank())
    wrong = fully_shard(small_model(width=4))
    with pytest.raises(p2pdiloco.UserError, match=r"0\.weight: the run has the shape"):
        attach(wrong, torch.optim.SGD(wrong.parameters()), directory=f"{root}/fsdp")
    models = {"fsdp": fully_shard(small_model()), "ddp": DistributedDataParallel(small_model())}
    optimizers = {name: torch.optim.Adam(each.parameters()) for name, each in models.items()}
    with torch.no_grad():
        models["fsdp"](torch.randn(2, 3))  # leaves it unsharded
    swarms = {n: attach(models[n], optimizers[n], directory=f"{root}/{n}") for n in models}
    while names := [name for name, swarm in swarms.items() if not swarm.finished]:
        for name in names:
            step(models[name], optimizers[name])
    export_checkpoint(Path(root, "ddp"), folder := Path(root, f"export-{os.getpid()}"))
    final = load_file(folder / "model.safetensors")
    for model in models.values():
        for name, tensor in ModuleState(model).items():
            assert name.endswith("tracked") or torch.equal(whole(tensor), final[name]), name


def test_every_rank_of_ddp_and_fsdp2_ends_with_the_runs_model(tmp_path: Path) -> None:
    p2pdiloco.new_run(small_model(), tmp_path / "run.toml")
    with ThreadPoolExecutor(1) as thread, running(tmp_path) as run:
        nodes = run.node("fsdp"), run.node("ddp")
        ranks = thread.submit(on_two_ranks, train_two_groups_to_the_end, str(tmp_path))
        wait_until("both to be merged", lambda: ranks.done() or all(map(tokens_merged, nodes)))
        devices = [node.get()["learner"]["device"] for node in nodes]
        run.finish()
        ranks.result(PATIENCE_S)
        assert devices == ["2 x cpu (script, sharded)", "2 x cpu (script, replicated)"]


@pytest.mark.exhaustive
def test_a_killed_rank_of_the_sharded_example_stops_nobody_else(tmp_path: Path) -> None:
    source, example = (EXAMPLES / "sharded.py").read_text(), {}
    exec(source[: source.index("\ndevice = ")], example)
    model = example["Model"]()
    p2pdiloco.new_run(model, tmp_path / "run.toml")
    with running(tmp_path) as run:
        plain_node, invite = run.node("plain"), run.bootstrap_peer.invite
        default = f"home/.local/share/p2pdiloco/nodes/{plain_node.get()['run']['id'][:16]}"
        (tmp_path / default).parent.mkdir(parents=True)
        group_node = run.node(default)  # where the example looks for a node
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
        torchrun.append(f"--log-dir={tmp_path / 'torchrun'}")  # else it leaves one in /tmp
        loopback = ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
        environment = {"HOME": str(tmp_path / "home"), "GLOO_SOCKET_IFNAME": "lo"}
        command = [*torchrun, *loopback, str(EXAMPLES / "sharded.py"), invite]
        with (tmp_path / "group.log").open("w") as log:
            group = subprocess.Popen(command, env=os.environ | environment, stderr=log)
        try:
            wait_until("its merges", lambda: group.poll() is not None or tokens_merged(group_node))
            assert group.poll() is None, (tmp_path / "group.log").read_text()
            optimizer = torch.optim.AdamW(model.parameters())

            def train() -> None:
                model(torch.randint(256, (1, 64))).square().mean().backward()
                optimizer.step()

            with attach(model, optimizer, directory=plain_node.directory):
                train_until("the plain one's merges", lambda: tokens_merged(plain_node), train)
                ranks = psutil.Process(group.pid).children()
                next(rank for rank in ranks if rank.environ()["RANK"] == "1").kill()
                assert group.wait(PATIENCE_S) != 0
                before = tokens_merged(plain_node)
                train_until("more merges", lambda: tokens_merged(plain_node) > before, train)
            assert group_node.get()["learner"]["state"] == "detached"
        finally:
            with suppress(psutil.NoSuchProcess):
                for process in (*psutil.Process(group.pid).children(), group):
                    process.kill()
            group.wait()
