"""Models: presets, checkpoints, adapters, and how they fit a machine."""
