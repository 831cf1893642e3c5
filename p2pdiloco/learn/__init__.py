"""The inner loop, and the evaluation of a local model.

`local_model.py` holds a model, its fragments and its optimizer, which is in `inner_optimizer.py`.
`inner_loop.py` builds the training step on that, and `evaluate.py` computes the held-out loss.
"""
