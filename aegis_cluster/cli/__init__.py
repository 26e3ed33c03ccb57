"""The command line, `aegis`.

Results go to standard output, errors as sentences to standard error. Commands use the public
engine like any user's program, and `node` for the processes of this machine.
"""

from __future__ import annotations

from typing import Any


def main() -> None:
    """The `aegis` program."""
    # Imported here, because a node's supervisor imports this package and should stay small.
    import atexit
    import gc
    import os
    import signal
    import sys

    # Collecting all modules at the exit would take a fifth of a short command's time.
    atexit.register(gc.freeze)

    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # closed by the program that started us
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115 - for good

    if os.getpid() == 1:  # in a container, where the kernel drops a signal that has no handler
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))

    # Shells let background commands of scripts ignore Ctrl-C, which is for the script.
    is_ignored = signal.getsignal(signal.SIGINT) is signal.SIG_IGN

    def on_interrupt(handler: Any) -> None:
        if not is_ignored:
            signal.signal(signal.SIGINT, handler)

    # Before and after the command there is nothing to clean up, so Ctrl-C ends us at once.
    on_interrupt(signal.SIG_DFL)
    if sys.argv[1:2] == ["view"]:
        from aegis_cluster.host.libraries import prepare_for_views

        prepare_for_views()
    from aegis_cluster.cli.app import run
    from aegis_cluster.host import system

    system.raise_open_files_limit()  # for the supervisor, workers and the dashboard

    on_interrupt(signal.default_int_handler)
    try:
        code = run(sys.argv[1:])
    finally:
        on_interrupt(signal.SIG_DFL)
    sys.exit(code)
