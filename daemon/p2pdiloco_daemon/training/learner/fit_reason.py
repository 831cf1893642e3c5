"""Says why a learner has not taken a faster fit, for the log and the status page."""

from dataclasses import replace

from rich.filesize import decimal

from p2pdiloco.models.hardware.devices import DeviceTraits
from p2pdiloco.models.memory.fit import (
    RESERVED_VRAM_BYTES,
    USABLE_SHARE,
    Fit,
    Preferences,
    learner_bytes,
    offloaded_bytes,
    stored_precision,
)
from p2pdiloco.models.memory.ladder import offloaded_fits, skips_16_bits
from p2pdiloco.spec import RunSpec


def consequences(spec: RunSpec, fit: Fit, wanted: Preferences, traits: DeviceTraits) -> str:
    """Continues a sentence on the free memory with what the fit gives up, if anything."""
    if fit.offloads_activations:
        in_ram = decimal(offloaded_bytes(spec, fit, traits))
        resident = Fit(fit.precision, fit.micro_batch_size, gradient_checkpointing=True)
        if fit.num_streamed_layers:
            needed = learner_bytes(spec, replace(resident, offloads_activations=True), traits)
            needed += RESERVED_VRAM_BYTES
            faster = "keeping all layers on the GPU"
        else:
            needed = round(learner_bytes(spec, resident, traits) / USABLE_SHARE)
            faster = "keeping the activations on the GPU"
        held = f"up to {in_ram} are held in RAM"
        if fit.resident_budget:
            held += (
                f", with the activations of passes over {fit.resident_budget.num_tokens:,} tokens"
            )
        return f", so {held}; {faster} would need {decimal(needed)}"
    if fit.precision != "4bit" or wanted.precision or stored_precision(spec) == "4bit":
        return ""
    if skips_16_bits(traits):
        return f", so the base is quantized; this GPU has no fast attention in {traits.half}"
    half_fit = Fit(traits.half, micro_batch_size=1, gradient_checkpointing=True)
    half_bytes = learner_bytes(spec, half_fit, traits) / USABLE_SHARE
    needs = f"{half_bytes / 1e9:.1f} GB"
    for offloaded in offloaded_fits(spec, wanted.in_precision(traits.half), traits):
        on_gpu = learner_bytes(spec, offloaded, traits) / USABLE_SHARE
        on_host = offloaded_bytes(spec, offloaded, traits) / USABLE_SHARE
        needs += f", or {on_gpu / 1e9:.1f} GB and {on_host / 1e9:.1f} GB of RAM"
    return f", so the base is quantized; 16 bits would need {needs}"
