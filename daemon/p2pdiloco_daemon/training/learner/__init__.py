"""The learner process, which trains the model, and the daemon's code that controls it.

The process is `child/`, and the daemon's side is `supervision/`. They exchange the messages in
`messages.py`. `device.py` selects a device and `fitting.py` plans for it, also for the owner's
checks.
"""
