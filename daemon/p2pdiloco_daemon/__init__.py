"""The daemon: input, output and clocks around the library.

`cli/` has the commands. `join` starts a `node/`, whose `shell/` runs the library's core and carries
out its actions on `storage/` and the `learner/`. ARCHITECTURE.md has a map of all packages.
"""
