"""Command-line options, each of which is declared once, as a typed field of its command's options.

Start with `flags.py`, which turns such fields into a parser and its values into those options.
`shared.py` has the flags of several commands, `numbers.py` parses their numbers, and
`peer_options.py` lets a peer remember its options.
"""
