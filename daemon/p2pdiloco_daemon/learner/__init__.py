"""The learner process, and the daemon's side of it. Read in this order:

messages  What the two sides say to each other.
learner   The daemon's side; `attached` adapts it to a user's script.
loop      The process's side: inner steps, with the `fragment_server` in between.
"""
