"""The owner's peer: it admits newcomers, follows the merges and keeps the best model.

`app.py` builds and runs the parts. `observer.py` is its node without a learner, which feeds
`evaluator.py` and `retention.py`. The owner's commands work through the files of `directory.py`.
"""
