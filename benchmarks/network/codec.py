"""What the wire costs: bytes, speed and error of each format on a real outer gradient.

    python -m benchmarks.network.codec  the 1M model; "small" after it for 10.7M parameters

The gradient is genesis minus the weights after 24 AdamW steps on the King James Bible, one learner,
all tensors in one vector. Speeds are megabytes of float32 per second of CPU time, the best of
`REPEATS`; the error is the L2 norm of the difference over the norm of the gradient. That of
`sparse` is large by design: error feedback sends the rest later. The row "sparse merge" encodes a
vector that is mostly zeros, the sum of four contributions, at the density of their merge.
"""

import os
import sys
import time
from collections.abc import Callable

import numpy as np
import numpy.typing as npt
import torch

from benchmarks.harness.reporting import RESULTS, read_json, write_json
from p2pdiloco.compress.codec import decode, encode
from p2pdiloco.compress.quantize import QUANTIZERS, WireFormat
from p2pdiloco.compress.sparse import DENSITY_DEFAULT
from p2pdiloco.learn.inner_loop import InnerLoop
from p2pdiloco.learn.text import TextStream, open_text
from p2pdiloco.models.presets import build_model, embedding_names, parameter_shapes
from p2pdiloco.optim.fragments import plan_fragments
from p2pdiloco.planning.link_budget import merge_density
from p2pdiloco.spec import DataSpec, InnerSpec, ModelSpec

OUTPUT = RESULTS / "codec.json"
INNER_STEPS = 24
REPEATS = 7


def main() -> None:
    torch.set_num_threads(1)
    preset = sys.argv[1] if len(sys.argv) > 1 else "tiny"
    gradient = outer_gradient(ModelSpec.model_validate({"preset": preset}))
    rows = {wire: measure(gradient, wire) for wire in QUANTIZERS}
    rows["sparse merge"] = measure(
        filled_in(gradient, 4), "sparse", merge_density(DENSITY_DEFAULT, 4)
    )
    stored = read_json(OUTPUT)
    stored[preset] = {"parameters": gradient.size, "cpus": os.cpu_count(), "formats": rows}
    settings = {"inner_steps": INNER_STEPS, "repeats": REPEATS, "density": DENSITY_DEFAULT}
    write_json(OUTPUT, stored, settings, preset)
    print(report(gradient.size, rows))


def outer_gradient(spec: ModelSpec) -> npt.NDArray[np.float32]:
    """float32 [number of parameters]"""
    data = DataSpec()
    model = build_model(spec, seed=0, sequence_length=data.sequence_length)
    (fragment,) = plan_fragments(parameter_shapes(model), 1, embedding_names(model))
    stream = TextStream(open_text(data), data.sequence_length, seed=0, node_key="benchmark")
    loop = InnerLoop(model, stream, InnerSpec(), [fragment])
    before, after = np.empty(fragment.size, np.float32), np.empty(fragment.size, np.float32)
    loop.read_fragment(0, before)
    for _ in range(INNER_STEPS):
        loop.step()
    loop.read_fragment(0, after)
    return before - after


def filled_in(gradient: npt.NDArray[np.float32], members: int) -> npt.NDArray[np.float32]:
    """The sum of sparse contributions that hardly overlap."""
    sent = decode(encode(gradient, "sparse"), gradient.size, "sparse")
    return sum((np.roll(sent, 1001 * m) for m in range(1, members)), start=sent)


def measure(
    gradient: npt.NDArray[np.float32], wire: WireFormat, density: float | None = None
) -> dict[str, float]:
    payload, encode_s = best_of(lambda: encode(gradient, wire, density))
    restored, decode_s = best_of(lambda: decode(payload, gradient.size, wire))
    megabytes = gradient.nbytes / 1e6
    return {
        "bytes_share": len(payload) / gradient.nbytes,
        "bits_per_value": len(payload) * 8 / gradient.size,
        "encode_mb_s": megabytes / encode_s,
        "decode_mb_s": megabytes / decode_s,
        "relative_error": float(np.linalg.norm(restored - gradient) / np.linalg.norm(gradient)),
    }


def best_of[Result](work: Callable[[], Result]) -> tuple[Result, float]:
    """What the work returns, and the CPU seconds of its fastest run."""
    seconds = []
    for _ in range(REPEATS):
        start = time.process_time()
        result = work()
        seconds.append(time.process_time() - start)
    return result, min(seconds)


def report(num_values: int, rows: dict[WireFormat, dict[str, float]]) -> str:
    lines = [
        f"outer gradient of {num_values:,} parameters after {INNER_STEPS} steps, one thread",
        "| wire | bits/value | of float32 | encode MB/s | decode MB/s | relative L2 error |",
        "| --- | --- | --- | --- | --- | --- |",
    ]
    for wire, row in rows.items():
        lines.append(
            f"| {wire} | {row['bits_per_value']:.2f} | {row['bytes_share']:.1%} "
            f"| {row['encode_mb_s']:.0f} | {row['decode_mb_s']:.0f} | {row['relative_error']:.4f} |"
        )
    return "\n".join(lines)


if __name__ == "__main__":
    main()
