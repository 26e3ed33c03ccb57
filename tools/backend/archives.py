"""Adds files to what setuptools has built: compiled modules to a wheel, the backend to an sdist."""

from __future__ import annotations

import io
import os
import re
import tarfile
from base64 import urlsafe_b64encode
from hashlib import sha256
from typing import TYPE_CHECKING
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


def machine_tag() -> str:
    """Only auditwheel may call a wheel `manylinux`. cibuildwheel names macOS's version."""
    from packaging.tags import sys_tags  # a pure build does not have it

    tag = next(one for one in sys_tags() if not one.platform.startswith(("manylinux", "musllinux")))
    platform = os.environ.get("_PYTHON_HOST_PLATFORM") or tag.platform
    return f"{tag.interpreter}-{tag.abi}-{re.sub('[-.]', '_', platform)}"


def with_compiled(pure: Path, modules: Path, folder: Path) -> Path:
    """Write a wheel for this Python and system, with the compiled modules added to a pure one."""
    tag = machine_tag()
    made = folder / pure.name.replace("py3-none-any", tag)
    with ZipFile(pure) as wheel:
        files = {name: wheel.read(name) for name in wheel.namelist()}
    for path in sorted(modules.rglob("*.so")):
        files[str(path.relative_to(modules))] = path.read_bytes()
    (about,) = (name for name in files if name.endswith(".dist-info/WHEEL"))
    text = files[about].decode().replace("Purelib: true", "Purelib: false")
    files[about] = text.replace("py3-none-any", tag).encode()
    record = about.replace("WHEEL", "RECORD")
    del files[record]  # it comes last
    files[record] = b""
    files[record] = "".join(map(record_line, files, files.values(), strict=False)).encode()
    folder.mkdir(parents=True, exist_ok=True)
    with ZipFile(made, "w") as wheel:
        for name, data in files.items():
            entry = ZipInfo(name)
            entry.external_attr = (0o100755 if name.endswith(".so") else 0o100644) << 16
            wheel.writestr(entry, data, ZIP_DEFLATED)
    return made


def record_line(name: str, data: bytes) -> str:
    """Return a file's line in RECORD, the list of a wheel's files."""
    if not data and name.endswith("RECORD"):
        return f"{name},,\n"
    digest = urlsafe_b64encode(sha256(data).digest()).decode().rstrip("=")
    return f"{name},sha256={digest},{len(data)}\n"


def add_to_sdist(sdist: Path, root: Path, files: Iterable[Path]) -> None:
    before, top = io.BytesIO(sdist.read_bytes()), sdist.name.removesuffix(".tar.gz")
    with tarfile.open(fileobj=before) as old, tarfile.open(sdist, "w:gz") as new:
        for member in old:
            new.addfile(member, old.extractfile(member))
        for path in files:
            new.add(path, f"{top}/{path.relative_to(root)}")
