"""Compiles the hot modules with mypyc, and builds the wheel with them; see `./tools/wheel`.

The idea: mypyc translates the modules that `[tool.aegis]` in pyproject.toml lists into C.
`build/compiled` has the whole package with the compiled modules, and links to everything else in
the project, so that tests and tools run there as usual. The wheel has the same package.

For wheels and benchmarks the C files are compiled twice: first with counters, which a short
benchmark fills, and then with that profile. Otherwise only what has changed is compiled again.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from base64 import urlsafe_b64encode
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import sha256
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Final
from zipfile import ZIP_DEFLATED, ZipFile

from packaging.tags import sys_tags

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from setuptools import Extension

ROOT: Final = Path(__file__).resolve().parents[1]
PACKAGE: Final = "aegis_cluster"
COMPILED: Final = ROOT / "build" / "compiled"
WORK: Final = ROOT / "build" / "mypyc"
"""The sources as mypyc reads them, the C files, and the object files."""
SUFFIX: Final = sysconfig.get_config_var("EXT_SUFFIX")
RECIPE: Final = ("pyproject.toml", "tools/wheel.py")
DIRECT_CALLS: Final = ["-fvisibility=hidden", "-fno-plt"]
"""With these options, compiled functions call each other and Python without a detour."""
COUNTING: Final = ("-fprofile-generate",)
PROFILED: Final = (
    "-fprofile-use",
    "-fprofile-correction",  # threads count without locks
    "-fprofile-partial-training",  # what the benchmark does not run is optimized as usual
    "-Wno-missing-profile",
)
BUILDS: Final = {"quick": ("-O0",), "optimized": (), "profiled": PROFILED}
"""The compiler's further options for each kind of build. A later one serves for an earlier one."""
TRAINING: Final = ("latency", "partitions", "publish_many", "send", "read_messages", "events")
"""The scenarios of `aegis bench` that make the profile."""


def hot_modules() -> list[str]:
    """The files to compile."""
    with open(ROOT / "pyproject.toml", "rb") as file:
        listed = tomllib.load(file)["tool"]["aegis"]
    found = {path for one in listed["compiled"] for path in (ROOT / PACKAGE).glob(f"{one}.py")}
    found -= {ROOT / PACKAGE / f"{one}.py" for one in listed["interpreted"]}
    return sorted(str(path.relative_to(ROOT)) for path in found if path.stem != "__init__")


def package_files() -> list[Path]:
    """All files of the package."""
    found = (path for path in (ROOT / PACKAGE).rglob("*") if "__pycache__" not in path.parts)
    return sorted(path.relative_to(ROOT) for path in found if path.is_file())


# ---- from Python to C, and to modules


def translate() -> list[Extension]:
    """Let mypyc write the C files; return what to build from them."""
    from mypyc.build import mypycify

    shutil.rmtree(WORK / PACKAGE, ignore_errors=True)
    shutil.copytree(ROOT / PACKAGE, WORK / PACKAGE)
    os.chdir(WORK)  # tracebacks name files by their path from here
    for path in map(Path, hot_modules()):
        # A compiled dataclass needs the types of its fields. Our modules never import in a circle.
        path.write_text(path.read_text().replace("\nif TYPE_CHECKING:\n", "\nif True:\n"))
    return mypycify(
        ["--config-file", str(ROOT / "pyproject.toml"), *hot_modules()],
        group_name=PACKAGE,
        multi_file=True,
        opt_level="2",
        debug_level="0",
        target_dir="c",
    )


def build(extensions: Iterable[Extension], flags: Sequence[str] = ()) -> set[Path]:
    """Compile and link on all processors; return all compiled modules.

    flags: further options of the compiler, such as those that make or use a profile.
    """
    built = set()
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for one in extensions:
            options = [*one.extra_compile_args, *DIRECT_CALLS]
            options += [f"-I{place}" for place in one.include_dirs]
            objects = pool.map(partial(compile_c, options=options, flags=flags), one.sources)
            target = COMPILED / (one.name.replace(".", "/") + SUFFIX)
            link([*flags, *objects], target)
            built.add(target)
    return built


def compile_c(source: str, options: list[str], flags: Sequence[str]) -> str:
    """Compile a C file, unless that was done since it or its headers have changed."""
    target = Path(source).with_suffix(SUFFIX)  # each Python has its own
    has_profile = any(flag.startswith("-fprofile") for flag in flags)
    target = target.with_suffix(".profiled.o" if has_profile else f".plain{''.join(flags)}.o")
    includes = target.with_suffix(".d")
    known = includes.read_text().replace("\\\n", " ").split()[1:] if includes.exists() else [""]
    if has_profile or not is_newer(target, [*known, __file__]):
        command = [*setting("CC"), *setting("CFLAGS"), *setting("CCSHARED"), *options, *flags]
        command += ["-MMD", f"-I{sysconfig.get_path('include')}", "-c", source, "-o", str(target)]
        subprocess.run(command, check=True)
    return str(target)


def link(arguments: list[str], target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    new = target.with_suffix(".new")  # running programs keep the old file
    subprocess.run([*setting("LDSHARED"), "-s", *arguments, "-o", str(new)], check=True)
    new.replace(target)


def is_newer(target: Path, sources: Iterable[str]) -> bool:
    try:
        return target.stat().st_mtime >= max(os.stat(source).st_mtime for source in sources)
    except FileNotFoundError:
        return False


def setting(name: str) -> list[str]:
    """Options with which Python itself was compiled."""
    return str(sysconfig.get_config_var(name)).split()


# ---- the compiled package


def ensure_compiled(kind: str) -> None:
    """Bring `build/compiled` up to date. kind: one of `BUILDS`; only GCC uses a profile."""
    kind = "optimized" if kind == "profiled" and not is_gcc() else kind
    stamp, sources, profiled = COMPILED / ".stamp", checksum(), kind == "profiled"
    sufficient = [f"{sources} {name}" for name in BUILDS][[*BUILDS].index(kind) :]
    if stamp.exists() and stamp.read_text() in sufficient:
        return
    stamp.unlink(missing_ok=True)
    how = " twice, which takes about five minutes" if profiled else ""
    print(f"Compiling {len(hot_modules())} modules{how}.", file=sys.stderr, flush=True)
    extensions = translate()
    if profiled:
        for old in WORK.rglob("*.gcda"):
            old.unlink()
        lay_out(build(extensions, COUNTING))
        train()
    lay_out(build(extensions, BUILDS[kind]))
    stamp.write_text(f"{sources} {kind}")


def is_gcc() -> bool:
    return "gcc version" in subprocess.getoutput(shlex.join([*setting("CC"), "-v"]))


def train() -> None:
    """Run a short benchmark with the modules in `build/compiled`."""
    command = [sys.executable, "-m", "aegis_cluster.cli", "bench", "--seconds=1", "--repeats=1"]
    command += ["--durability=fsync", *(f"--only={name}" for name in TRAINING)]
    with tempfile.TemporaryDirectory() as folder:
        environment = {**os.environ, "PYTHONPATH": str(COMPILED)}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"The benchmark that makes the compiler's profile has failed:\n{done.stderr}")


def checksum() -> str:
    """A checksum of everything that the compiled package depends on."""
    found = sha256(f"{sys.version} {version('mypy')}".encode())
    for path in (*map(Path, RECIPE), *package_files()):
        found.update(str(path).encode() + (ROOT / path).read_bytes())
    return found.hexdigest()


def lay_out(built: set[Path]) -> None:
    """Add the sources, which tracebacks show, and links to everything else."""
    for path in COMPILED.glob(f"{PACKAGE}/**/*"):
        if path.is_file() and path not in built:
            path.unlink()
    for path in package_files():
        (COMPILED / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, COMPILED / path)
    for path in ROOT.iterdir():
        link = COMPILED / path.name
        if path.name not in {PACKAGE, "build", "dist", ".git"} and not link.is_symlink():
            link.symlink_to(path)


# ---- wheels


def pure_wheel(folder: Path) -> Path:
    """Build the wheel without compiled modules."""
    shutil.rmtree(ROOT / "build" / "lib", ignore_errors=True)  # may have modules that are gone
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "--no-deps", "--wheel-dir", str(folder), str(ROOT)], check=True)
    (made,) = folder.glob("*.whl")
    return made


def with_compiled(pure: Path, folder: Path) -> Path:
    """Write a wheel for this Python and system, with the compiled modules added to a pure one."""
    tag = str(next(sys_tags()))
    made = folder / pure.name.replace("py3-none-any", tag)
    with ZipFile(pure) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    for path in (*COMPILED.glob(f"*{SUFFIX}"), *COMPILED.glob(f"{PACKAGE}/**/*{SUFFIX}")):
        files[str(path.relative_to(COMPILED))] = path.read_bytes()
    (about,) = (name for name in files if name.endswith(".dist-info/WHEEL"))
    text = files[about].decode().replace("Purelib: true", "Purelib: false")
    files[about] = text.replace("py3-none-any", tag).encode()
    record = about.replace("WHEEL", "RECORD")
    files[record] = b""
    files[record] = "".join(map(record_line, files, files.values())).encode()
    with ZipFile(made, "w", ZIP_DEFLATED) as wheel:
        for name, data in files.items():
            wheel.writestr(name, data)
    return made


def record_line(name: str, data: bytes) -> str:
    """Return a file's line in RECORD, the list of a wheel's files."""
    if not data and name.endswith("RECORD"):
        return f"{name},,\n"
    digest = urlsafe_b64encode(sha256(data).digest()).decode().rstrip("=")
    return f"{name},sha256={digest},{len(data)}\n"


def main() -> None:
    parser = argparse.ArgumentParser(prog="./tools/wheel", description=__doc__.splitlines()[0])
    parser.add_argument("--pure", action="store_true", help="without compiled modules")
    parser.add_argument("--compile-only", action="store_true", help="only build/compiled")
    parser.add_argument("--no-profile", action="store_true", help="in less than half the time")
    parser.add_argument("--quick", action="store_true", help="without optimization, for tests")
    options = parser.parse_args()
    if not options.pure:
        optimized = "optimized" if options.no_profile else "profiled"
        ensure_compiled("quick" if options.quick else optimized)
    if not options.compile_only:
        target = ROOT / "dist"
        target.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory() as folder:
            made = pure_wheel(Path(folder))
            made = Path(shutil.copy(made, target)) if options.pure else with_compiled(made, target)
        print(made.relative_to(ROOT))


if __name__ == "__main__":
    main()
