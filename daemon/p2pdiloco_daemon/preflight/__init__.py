"""Builds, tries and describes a run before it is signed.

build          Writes a run's genesis states and the files of its manifest.
decoding       Tries whether the nodes of an rl run could generate with its model.
genesis_files  Writes and describes the files of a genesis, without model code.
inputs         A draft's model, tokenizer and examples on the owner's machine.
launch         Runs `trial` in a child process, whose exit frees the model's memory.
machines       Tells which common machines can join a run.
merge_costs    Estimates what a run's merges cost on typical uplinks.
module_run     Builds the run of a script's model from the owner's weights file.
own_task       Packs an rl task of the owner's own, and tries its code on made-up answers.
prospects      Estimates on which uplinks a few equal members beat one alone, and by how much.
report         The report of a check, as JSON and as text.
room           Finds room for a model on this machine, and loads a run's base there as it is stored.
run_writing    The steps of building a run that do not depend on its task.
signing        Turns a draft into a run: builds it, tries it and signs it.
survey         Reads a sample of a draft's data, and chooses length, targets and epochs.
trial          Tries a draft as a node would run it: same logits, and one training step.
unsigned_keys  Keeps `data.eval_paths` in the first peer's directory, so that a change is noticed.
vision_build   Builds a vision run, whose classes and head follow from its images.
"""
