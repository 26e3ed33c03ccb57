"""Runs the programs and commands of a page as a reader does: one after another, in one shell.

- A `python` block that begins with `# name.py` is saved under that name for later commands; any
  other one is run at once. `sql` and `toml` blocks that begin with a name are saved too.
- In a `console` block, each line after `$ ` is a command, and the lines after it are its expected
  output. `…` stands for any text. The output of a command without such lines is not checked.
- Blocks without a language or in other languages are not run; `py` and `sh` mark fragments,
  which the tests in `fragments` run.
- Nothing may print a warning, not even into a `.log` file, unless a `console` or `text` block of
  the page shows that line. `warned` lists the warnings that depend on timing, which do not count.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from tests.pages.warned import recording, warnings_in

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

ROOT: Final = Path(__file__).resolve().parents[2]
AEGIS: Final = Path(sys.executable).with_name("aegis")
MARK: Final = "=== command "
UNNAMED: Final = "block.py"
ANYTHING: Final = "…"
END_JOBS: Final = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT"
TO_LOG: Final = re.compile(r">>? ?(\w+\.log)\b")
LEADER: Final = re.compile(r"^(\d+ +node-)\d", re.MULTILINE)
"""The leader in a row of `aegis topic describe`. Any replica may have won the election."""


class Block(NamedTuple):
    """A block of code on a page, and the line on which it begins."""

    language: str
    text: str
    line: int


def blocks(page: str) -> Iterator[Block]:
    """Return all blocks that have a language, in their order."""
    for found in re.finditer(r"^```(\w+)\n(.*?)^```", page, re.DOTALL | re.MULTILINE):
        yield Block(found[1], found[2], page[: found.start()].count("\n") + 1)


def moved(page: str, base_port: int) -> str:
    """Return the page with other ports, because a cluster may already run on the default ones."""
    page = page.replace("aegis cluster up", f"aegis cluster up --base-port {base_port}")
    page = page.replace("aegis kafka up", f"aegis kafka up --port {base_port + 190}")
    page = page.replace(":9092", f":{base_port + 190}")
    return re.sub(r":7(\d\d\d)\b", lambda found: f":{base_port + int(found[1])}", page)


def run_page(page: str, directory: Path, left_out: Collection[str] = ()) -> None:
    """Run all blocks in `directory`. Raises `AssertionError` if an output differs from the page,
    or contains a warning that the page does not show.

    left_out: commands of the page that are not run.
    """
    steps = [(command, shown) for command, shown in _steps(page) if command not in left_out]
    lines = [
        f"echo '{MARK}{number}'\n{_keeping_logs(command)}{command}"
        for number, (command, _) in enumerate(steps)
    ]
    script = directory / ".page.sh"
    script.write_text("\n".join([END_JOBS, *lines]), encoding="utf-8")
    printed, errors = _outputs_of(["bash", "-e", str(script)], directory, recording(directory))
    outputs = re.split(rf"^{MARK}\d+\n", printed, flags=re.MULTILINE)[1:]
    for (command, wanted), found in zip(steps, outputs, strict=True):
        assert not wanted or matches(wanted, found), f"$ {command}\n{found}\nshould be\n{wanted}"
    names = {name for command, _ in steps for name in TO_LOG.findall(command)}
    logs = [log.read_text("utf-8") for name in names for log in directory.rglob(f"{name}*")]
    warnings = warnings_in("\n".join([printed, errors, *logs]), directory)
    unshown = [line for line in warnings if not _shows(page, line)]
    assert not unshown, "\n".join(["The page does not show these warnings:", *unshown])


def _keeping_logs(command: str) -> str:
    """Return the commands that save the logs which a command is about to overwrite."""
    names = TO_LOG.findall(command)
    return "".join(f"[ ! -e {name} ] || cat {name} >> {name}.earlier\n" for name in names)


def _shows(page: str, line: str) -> bool:
    """Return whether a page has a line of output, or at least three words of it around `…`."""
    texts = (block.text for block in blocks(page) if block.language in {"console", "text"})
    shown = (one for text in texts for one in text.splitlines())
    return any(matches(one, line) for one in shown if len(re.findall(r"\w+", one)) >= 3)


def _steps(page: str) -> Iterator[tuple[str, str]]:
    """Return the shell commands that do what a reader does, each with its expected output."""
    for block in blocks(page):
        if block.language == "console":
            yield from commands(block)
        elif block.language == "python" or file_name(block) != UNNAMED:
            yield f"cat > {file_name(block)} <<'END_OF_FILE'\n{block.text}END_OF_FILE", ""
            if file_name(block) == UNNAMED:
                yield f"python {UNNAMED}", ""


def file_name(block: Block) -> str:
    """Return the name that a block's first line gives it, or `UNNAMED`."""
    named = re.match(r"(?:#|--) (\w+\.(?:py|sql|toml))\n", block.text)
    return named[1] if named and block.language in {"python", "sql", "toml"} else UNNAMED


def save(block: Block, directory: Path) -> str:
    """Write a program to its file, and return the name."""
    (directory / file_name(block)).write_text(block.text, encoding="utf-8")
    return file_name(block)


def run(command: list[str], directory: Path, place: str = "") -> str:
    """Run a command that must succeed, and return its output."""
    return _outputs_of(command, directory, {}, place)[0]


def _outputs_of(
    command: list[str], directory: Path, variables: Mapping[str, str], place: str = ""
) -> tuple[str, str]:
    with subprocess.Popen(
        command,
        cwd=directory,
        env={**environment(), **variables},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        try:
            output, errors = process.communicate(timeout=540)
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)  # with the jobs that a page has started
            raise
    assert process.returncode == 0, f"{place}\n{command}\n{output}\n{errors}"
    return output, errors


def commands(block: Block) -> list[tuple[str, str]]:
    """Return the commands of a `console` block, each with the output that it shows."""
    parts = re.split(r"^\$ ", block.text, flags=re.MULTILINE)[1:]
    return [(part.partition("\n")[0], part.partition("\n")[2]) for part in parts]


def matches(wanted: str, found: str) -> bool:
    """Return whether an output is the one that a page shows."""
    wanted = LEADER.sub(rf"\1{ANYTHING}", wanted)
    pattern = re.escape(wanted).replace(re.escape(ANYTHING), ".*")
    return re.fullmatch(pattern, found, re.DOTALL) is not None


def environment() -> dict[str, str]:
    found = os.environ | {"PATH": f"{AEGIS.parent}:{os.environ['PATH']}"}
    found.pop("AEGIS_BOOTSTRAP", None)
    return found
