"""Compiles and links C files on all processors, with Python's compiler or that in `CC`.

The idea: most of mypyc's code calls Python's C API and handles its errors. It gains little from the
optimizer's costly passes, and much from moving the errors out of the way. So only loops over bytes
and mypyc's own library get `-O2`, and code that runs once, on import, is not optimized at all.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from setuptools import Extension

SUFFIX: Final = sysconfig.get_config_var("EXT_SUFFIX")
JOBS_MAX: Final = 8
"""A container may see all processors of its host, and have memory for only a few compilers."""
FOR_ALL: Final = ("-w", "-g0", "-fvisibility=hidden")
FOR_GCC: Final = (
    "-fno-plt",
    "-freorder-blocks-algorithm=stc",  # these three move rare branches to their own pages
    "-freorder-blocks-and-partition",
    "-freorder-functions",
)
RARELY_CALLED: Final = (
    *("CPy_AddTraceback", "CPy_AttributeError", "CPy_TypeError", "CPy_TypeErrorTraceback"),
    *(f"CPyTagged_{name}" for name in ("Add_", "Subtract_", "IsEq_", "IsLt_", "IncRef")),
)
"""mypyc's functions for exceptions, and for integers of more than 62 bits."""
ON_IMPORT: Final = re.compile(r"^(?=char CPyDef_\w+__top_level__\(|static int exec_)", re.MULTILINE)
OR_PURE: Final = "Without AEGIS_COMPILE=1, an installation also succeeds without a compiler."


# ---- the machine's compiler


def of_python(name: str) -> list[str]:
    """A setting with which Python itself was built."""
    return shlex.split(sysconfig.get_config_var(name) or "")


def of_user(name: str) -> list[str]:
    return shlex.split(os.environ.get(name, ""))


def program() -> list[str]:
    usual = of_python("CC")
    return of_user("CC") or (usual if usual and shutil.which(usual[0]) else ["cc"])


def compiling(*options: str) -> list[str]:
    headers = (f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude"))
    flags = [*of_python("CFLAGS"), *of_python("CCSHARED"), *of_user("CPPFLAGS"), *of_user("CFLAGS")]
    return [*program(), *flags, *headers, *FOR_ALL, *options]


def link(objects: Sequence[str], target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shared = of_python("LDSHARED")[len(of_python("CC")) :]
    run([*program(), *shared, *of_user("LDFLAGS"), *objects, "-o", str(target)])


def run(command: Sequence[str]) -> str:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace")
    if done.returncode:
        sys.exit(
            f"{shlex.join(command)}\n{done.stderr[-4000:]}\nThe C compiler failed with exit code"
            f" {done.returncode}. Fix what it reports above, or name another one in CC. {OR_PURE}"
        )
    return done.stdout


def require() -> None:
    """Stop with advice, unless this machine can build a module."""
    if not shutil.which(program()[0]):
        sys.exit(
            f'Compiling needs a C compiler, and "{program()[0]}" was not found. Install'
            f" one (apt install gcc, dnf install gcc, xcode-select --install), or set CC. {OR_PURE}"
        )
    if not (header := Path(sysconfig.get_path("include"), "Python.h")).exists():
        python = f"python{sysconfig.get_python_version()}"
        sys.exit(
            f"Compiling needs Python's headers, and {header} is missing. Install them"
            f" (apt install {python}-dev, dnf install {python}-devel). {OR_PURE}"
        )
    with tempfile.TemporaryDirectory() as folder:
        (source := Path(folder, "trial.c")).write_text("#include <Python.h>\n")
        link([compile_c(str(source), compiling())], source.with_suffix(".so"))


def compile_c(source: str, command: Sequence[str]) -> str:
    run([*command, "-c", source, "-o", f"{source}.o"])
    return f"{source}.o"


def processors() -> int:
    usable = len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count()
    return min(usable or 1, JOBS_MAX)


# ---- the build


def build(library: Extension, stubs: Sequence[Extension], target: Path, is_optimized: bool) -> None:
    """Build the library with all code, and for each module the stub that imports it from there."""
    is_gcc = "__clang__" not in run([*program(), "-dM", "-E", "-xc", os.devnull])
    (declarations,) = Path(library.sources[0]).parent.glob("__native_internal*.h")
    hints = (f"extern __typeof__({one}) {one} __attribute__((cold));\n" for one in RARELY_CALLED)
    preludes = {
        "stub": "#include <Python.h>\n",
        "module": f'#include "{declarations.name}"\n{"".join(hints)}',
    }

    @cache
    def command(level: int, prelude: str = "") -> list[str]:
        options = [f"-O{level}", *(f"-I{place}" for place in library.include_dirs)]
        options += FOR_GCC if is_gcc and level else ()
        if not prelude:
            return compiling(*options)
        header = declarations.with_name(f"{prelude}{level}.h")
        header.write_text(preludes[prelude])
        if is_gcc:  # a precompiled header brings its options along, so each level has its own
            run(compiling(*options, "-c", str(header), "-o", f"{header}.gch"))
        return compiling(*options, "-include", str(header))

    def prepared(source: Path) -> list[str]:
        is_module = source.name.startswith("__native")
        if is_module:
            once = 'optimize("O0")' if is_gcc else "optnone"
            text = ON_IMPORT.sub(f"__attribute__(({once})) ", source.read_text("utf-8"))
            source.write_text(text, "utf-8")
        level = 1 if is_module and "___wire___" not in source.name else 2
        return command(level if is_optimized else 0, "module" if is_module else "")

    with ThreadPoolExecutor(processors()) as pool:
        sources = sorted(library.sources, key=os.path.getsize, reverse=True)
        commands = {source: prepared(Path(source)) for source in sources}
        commands |= {source: command(0, "stub") for stub in stubs for source in stub.sources}
        made = dict(zip(commands, pool.map(compile_c, commands, commands.values()), strict=True))
        objects = ([made[source] for source in one.sources] for one in (library, *stubs))
        targets = (target / (one.name.replace(".", "/") + SUFFIX) for one in (library, *stubs))
        list(pool.map(link, objects, targets))
