"""The child process of `doctor --device`, with narrow models in place of its two large ones.

Those are sized to keep a GPU busy, and their values would take the CPU many minutes.
"""

from p2pdiloco_daemon.system.libraries import quiet_libraries
from p2pdiloco_daemon.system.processes.call import serve
from p2pdiloco_daemon.workflows.doctor import device_process, sample_runs

if __name__ == "__main__":
    narrow = {"hidden_size": 128, "intermediate_size": 128, "num_attention_heads": 2}
    sample_runs.WIDE = {**sample_runs.WIDE, **narrow, "num_key_value_heads": 1}
    sample_runs.LARGE = sample_runs.WIDE
    quiet_libraries()
    serve(device_process.TRY_DEVICE, device_process._try)
