"""A stand-in for `aegis node run` without a shard: it locks the directory, writes its run file, and
waits for its end.

A file named like its data directory with the ending `.mode` changes what it does: `die` prints a
reason and ends at once, `slow` never gets ready, `stubborn` ignores signals.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from aegis_cluster.node.directory.lock import lock_directory
from aegis_cluster.node.directory.run_file import remove_run_file, write_run_file
from aegis_cluster.node.processes import process_identity
from aegis_cluster.node_config import load_node_config
from aegis_cluster.storage.files.disk import RealDisk


def main() -> None:
    """Run as `aegis node run --config FILE` does."""
    file = Path(sys.argv[2])
    data = load_node_config(file).data
    mode_file = data.parent / f"{data.name}.mode"
    mode = mode_file.read_text() if mode_file.exists() else ""
    if mode == "die":
        sys.stderr.write("port 7101 is in use\n")
        sys.exit(1)
    if mode == "slow":
        signal.pause()
    # A blocked signal stays pending, so one that comes just before the wait is not lost.
    stop = {signal.SIGTERM, signal.SIGINT}
    signal.pthread_sigmask(signal.SIG_BLOCK, stop)
    lock = lock_directory(RealDisk(), str(data))
    child = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(600)"])
    write_run_file(data, process_identity(os.getpid(), str(file)), boot_id=str(child.pid))
    while signal.sigwait(stop) and mode == "stubborn":
        pass
    child.kill()
    child.wait()
    remove_run_file(data)
    lock.release()


if __name__ == "__main__":
    main()
