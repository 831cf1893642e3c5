"""Models: presets, checkpoints, adapters, and how they fit a machine.

`loader.py` is the one place where a model is made. `presets.py` calls it for a new model, and
`checkpoint.py` for a pretrained one. `run_model.py` rebuilds a run's model from the signed spec, in
the precision that `memory/` has planned for this machine's `hardware/`.

`frozen_base/` shrinks the model under an adapter. `classifiers.py` and `picture_tower.py` have
the models that see, and `attached.py` those of users' scripts.
"""
