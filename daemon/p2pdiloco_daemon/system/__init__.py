"""The operating system: signals, logging, memory and child processes.

processes/      Processes that the daemon starts, speaks with and keeps alive.
disk_space      Reads the free space of a disk, under WSL also that of the Windows drive.
disk_writes     Reads the kernel's count of the bytes that processes have written to storage.
graphics_cards  Finds a Linux machine's graphics cards, whether or not torch can use them.
libraries       Settings of the Hugging Face libraries, for the processes that load models.
log             Sets up a daemon's log: ours at INFO, the libraries' at WARNING, to stderr.
loop_lag        Measures the event loop's lag: how much too late a timer fires.
memory          Reads the free memory of the host, a container or a GPU. All calls block.
progress        Shows progress on stderr: a bar on a terminal, else a line now and then.
signals         Handles the stop signals: Ctrl-C, SIGTERM, hangup, the supervisor's exit.
waiting         Waits of asyncio that end at a timeout, or at the first of several things.
wsl             Asks Windows about what Linux cannot see under WSL.
"""
