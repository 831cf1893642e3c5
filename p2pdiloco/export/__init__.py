"""What leaves a run: the owner's checkpoint with new weights, a GGUF file, a model card."""
