"""Processes that the daemon starts, speaks with and keeps alive.

allocator      Keeps glibc's heap and torch's caches from holding memory that no tensor needs.
call           Calls a function in a child process: one request in, one reply out.
channel        Frames the messages on the socket between the daemon and a child process.
child          Starts and stops a child process that has a control socket.
command        Runs a `p2pdiloco` command under a supervisor, and carries its events.
forkserver     A process that preloads imports and forks children, which start at once.
parent_death   Binds a child to its parent, so that it is killed when the parent dies.
pidfd          Descriptors that become readable when a process ends; see pidfd_open(2).
priority       Lowers a child's priority below that of the user and the daemon.
shared_memory  The memory that the daemon shares with a process of its own.
supervisor     Supervises a child process, and restarts it with backoff.
"""
