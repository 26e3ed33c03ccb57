"""The machine and the process in which the code runs: system calls, child processes and threads.

Whatever differs between operating systems, or between versions of Python, is in this package.
"""
