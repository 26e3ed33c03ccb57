"""Prints the fingerprint of each program in `edits` that needs no library. It runs as a script in
any Python, so it imports the package without its `__init__`."""

import linecache
import runpy
import sys
from pathlib import Path
from types import ModuleType

HERE = Path(__file__).parent


def main() -> None:
    package = sys.modules["aegis_cluster"] = ModuleType("aegis_cluster")
    package.__path__ = [str(HERE.parents[2] / "aegis_cluster")]
    from aegis_cluster.basics.fingerprints.walker import FingerprintScope, fingerprint

    for name, edit in runpy.run_path(str(HERE / "edits.py"))["EDITS"].items():
        program = edit.before.replace("import msgspec, pydantic", "")
        if not any(library in program for library in ("msgspec", "pydantic", "numpy")):
            linecache.cache[name] = len(program), None, program.splitlines(keepends=True), name
            exec(compile(program, name, "exec"), scope := {"__name__": "shop"})
            print(name, fingerprint(scope["convert"], FingerprintScope.APPLICATION))  # noqa: T201


if __name__ == "__main__":
    main()
