"""Writes a run's results: checkpoint, GGUF file and model card."""
