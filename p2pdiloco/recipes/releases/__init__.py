"""The recipes of earlier releases. Existing run files rely on them, so they must not change.

`earlier.py` builds those of `defaults = "0.3"` to `"0.7"`, mostly from the parts in `kinds.py`.
`release_0_2.py` resolves drafts with `"0.2"`, and `legacy.py` those without the key.
"""
