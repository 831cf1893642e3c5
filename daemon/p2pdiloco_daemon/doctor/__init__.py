"""Checks whether this machine can take part in a run.

Only child processes and `visit` import torch, which may be broken.

checks          Runs the doctor's checks, in the order in which they need each other.
comparisons     Compares what a device computes with what the CPU does, and measures its speed.
deadline        Bounds a blocking call without a timeout of its own, such as a DNS lookup.
device_check    Tries every task on a device, in children that may crash or hang.
device_process  The child that tries the parts of `doctor --device`.
device_report   The report of `doctor --device`, which names nobody and may be posted in public.
dialing         Resolves and dials each address of a run's first peers, without libp2p.
disk_check      Checks the free space of a node's directory, and tries its file system.
finding         One line of the doctor's report, for people and as JSON.
memory_check    Checks the free memory against the estimates that `join` uses.
network_check   Checks first peer, clock, reach and upload, by a visit or a node's status.
python_check    Checks that this Python suits a node.
sample_runs     A run of each task, with random weights and made-up data.
system_check    Checks for settings of WSL and macOS that keep a node from its local network.
target          Reads the doctor's target: an invite, a node's directory, a running node.
torch_check     Checks that torch loads and that its device computes.
torch_process   The child that takes a training step on the device that `join` would use.
visit           Visits a peer of the run, without entering the DHT or sending a heartbeat.
visit_report    The input and the result of `visit`, which can be imported without torch.
"""
