"""The signed statements that any member can check and pass on.

`lineage.py` has the merge records and their chains, `orders.py` the owner's orders, and
`credentials.py` a key's tie to its invite.
"""
