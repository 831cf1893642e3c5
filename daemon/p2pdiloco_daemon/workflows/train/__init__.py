"""The owner's whole job for `train`, from writing a run's spec to exporting its model.

Start with `job.py`. `spec.py` finds the spec file or has it drafted, and `owner/start.py` signs and
serves the run on the owner's node. `own_part.py` waits for the run's end, and then calls
`export.py`. `ollama.py` checks `--ollama` before the training, and carries it out at the end.
"""
