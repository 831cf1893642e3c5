"""Models: presets, checkpoints, adapters, and how they fit a machine.

accelerators      Asks torch which row of `devices` a device has, and sets torch up for it.
adapters          LoRA by `peft`: only the adapter is trained, merged and sent.
checkpoint        Loads pretrained checkpoints from a folder or the Hugging Face hub.
config_sizes      Reads a model's sizes from the config in a spec, without transformers.
devices           The table of what each kind of device computes best with.
earlier           Finds the result of an earlier training: a checkpoint or a PEFT adapter.
earlier_weights   Loads an earlier adapter: into a run's own, or merged into its base.
experts           Finds the parts of a mixture of experts, by transformers 5's conventions.
fit               Plans a learner's precision, micro-batch and gradient checkpointing.
four_bit          A frozen base with 4-bit linear layers, by bitsandbytes.
fragment_tensors  Reads and writes a model's tensors as fragments: flat float32 vectors.
frozen_ends       Keeps frozen matrices in 16 bits where they are multiplied in float32.
image_processing  An image processor in two halves that together match `pipeline`.
loader            The one place where a model is made, with the hub's kernels off.
module_file       The file that describes a model that members build in their own scripts.
module_match      Checks a script's model against its run, and sets its fixed tensors.
module_state      The tensors of any `nn.Module`, under the names that a run knows them by.
presets           Builds causal language models from presets, configs or checkpoints.
probes            Short passes that check that a model trains, and measure its memory.
refusals          Explains why a would-be checkpoint cannot be trained, and what to do.
run_model         Rebuilds a run's model from the signed spec and the run's files.
sharding          Shards a model by FSDP2 among the ranks of the default process group.
skeleton          A checkpoint's model without its weights, from the headers of its files.
staging           Copies many tensors between an accelerator and one host vector in few transfers.
towers            Drops the towers of a multimodal model: the parts that text does not use.
untrained_tokens  Finds the tokens that a frozen head cannot produce.
vision            Image classifiers: presets, any transformers configuration, any checkpoint.
"""
