"""The inner loop and the evaluation of a local model.

`local_model.py` holds a model, its fragments and its `inner_optimizer.py`. `inner_loop.py` builds
the training step on it, and `evaluate.py` the held-out loss.
"""
