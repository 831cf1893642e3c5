"""The one result of a finished run: its chosen weights, its scores, and what it has forgotten.

The owner's node signs it (`owner/bootstrap_peer/evaluation/result_publisher.py`), and each member
fetches it (`fetch.py`). Read `signed.py` first.
"""
