"""The daemon's use of the operating system: signals, logging, output, memory and child processes.

Each module can be read by itself. Most of the daemon relies on `processes/`, on the stop signals of
`signals.py`, and on the bounded waits of `waiting.py`.
"""
