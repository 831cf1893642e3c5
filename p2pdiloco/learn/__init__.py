"""The inner loop and the evaluation of a local model."""
