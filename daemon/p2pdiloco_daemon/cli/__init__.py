"""The command line. `p2pdiloco NAME` is the module NAME, and the other modules support these.

`main.py` picks the command, and turns errors into messages. `catalog.py` lists the commands and
their usual options. An owner goes from `new.py` to `bootstrap.py`, or does the whole job with
`train.py`. A member needs only `join.py`.

A command's module has `add_parser`, which defines the options and sets the function that runs the
command and returns its exit code. The parsed arguments never leave that module, which passes on
plain values or typed options. The commands share `options/` (flags) and `peers/` (talking to the
peers on this machine).
"""
