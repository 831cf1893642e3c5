"""Tensor maths of the outer loop; each formula with its paper.

`fragments.py` divides a model into fragments. `merge.py` combines the learners' outer gradients of
one fragment, and `outer.py` steps along the result. `replica.py` applies both to the node's copy of
the model, by way of `robust_merge.py` in a robust run.
"""
