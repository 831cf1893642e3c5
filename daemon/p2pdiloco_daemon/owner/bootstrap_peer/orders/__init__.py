"""Brings the owner's orders to the members.

`order_watcher.py` hands them to the observer, and `order_delivery.py` sends them if there is none.
`roster_signer.py` signs the roster, which is an order too.
"""
