"""The daemon: input, output and clocks around the library.

`cli/` has the commands, which start a `member/`, an `owner/` or a `relay/`. `workflows/` combines
those roles, and `service/` starts one at login. Members and the owner's peer run the library's core
with `training/`, within their `limits/`. Below stand `options/`, `network/`, `status/`, `storage/`
and `system/`. ARCHITECTURE.md has a map of all packages.
"""
