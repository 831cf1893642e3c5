"""The files of a bootstrap peer, which the owner's commands also use.

`directory.py` lists them. The commands write invites and orders (`owner_files.py`), and the peer
writes the others, such as `members_file.py` and `best_model.py`.
"""
