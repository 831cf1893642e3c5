"""The null GPU: an NVIDIA card that runs no kernel, for the CUDA build of torch.

    python -m benchmarks.harness.null_gpu 4060 p2pdiloco doctor --device

The host code of torch and bitsandbytes runs as it does on a card, on a device named `cuda`: the
caching allocator, autocast, the checks of types, and the choice of kernels. It cannot show a
kernel's rounding, faults or speed, or a race between streams. It has no cuDNN, Triton or NCCL.

`library.cpp` answers for CUDA, and `cards.py` gives it to a process. `values.py` computes each
result on the CPU, and `counters.py` reads the waits, launches and copied bytes.
"""
