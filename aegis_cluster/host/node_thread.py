"""The threads of a node, which may run inside an application's process."""

from __future__ import annotations

import threading


class NodeThread(threading.Thread):
    """A thread that runs no code of the application, and that debuggers leave running.

    At a breakpoint, the debuggers of PyCharm and VS Code suspend all threads without these marks.
    That would stall every process that shares a directory with this one. pdb stops only one thread.
    """

    pydev_do_not_trace = True
    is_pydev_daemon_thread = True
