"""Images made without a registry: that of a node with a release's code, and a pod's sandbox."""

from __future__ import annotations

import hashlib
import json
import platform
import shutil
import sys
import tarfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from chaos.kubernetes.isolation import run

if TYPE_CHECKING:
    from chaos.rolling.programs import Program

BASE: Final = Path(sys.prefix, "node-image")
"""Debian's base with Python and the libraries, from `tools/install`."""
PAUSE: Final = "localhost/pause:1"
_AEGIS: Final = (
    "#!/usr/bin/python3\nimport sys\nfrom aegis_cluster.cli import main\nsys.exit(main())\n"
)


def node_image(scratch: Path, program: Program) -> Path:
    """Return an archive with what nodes/Dockerfile would build of a release."""
    top = scratch / f"node-{program.version.replace('.', '-')}"
    shutil.copytree(program.source / "aegis_cluster", top / "libraries/aegis_cluster")
    run(f"'{BASE}/usr/bin/python3' -m compileall -q -j2 '{top}'")
    (programs := top / "usr/local/bin").mkdir(parents=True)
    (programs / "python").symlink_to("/usr/bin/python3")
    (programs / "aegis").write_text(_AEGIS)
    (programs / "aegis").chmod(0o755)
    (top / "var/lib/aegis").mkdir(parents=True)
    settings = {
        "Env": ["PATH=/usr/local/bin:/usr/bin:/bin", "PYTHONPATH=/libraries", "LANG=C.UTF-8"],
        "User": "10001",
        "WorkingDir": "/var/lib/aegis",
        "Entrypoint": ["aegis"],
    }
    return _archive(f"docker.io/library/aegis-cluster:{program.version}", [BASE, top], settings)


def pause_image(scratch: Path) -> Path:
    (top := scratch / "pause").mkdir()
    (scratch / "pause.c").write_text("#include <unistd.h>\nint main(void) { for (;;) pause(); }\n")
    run(f"gcc -static -o '{top}/pause' '{scratch}/pause.c'")
    return _archive(PAUSE, [top], {"Entrypoint": ["/pause"]})


def _archive(name: str, folders: list[Path], settings: dict[str, Any]) -> Path:
    (parts := folders[-1].with_suffix(".parts")).mkdir()
    layers, digests = [], []
    for number, folder in enumerate(folders):
        layers.append(f"layer-{number}.tar")
        run(f"tar -cf '{parts / layers[-1]}' -C '{folder}' .")
        with (parts / layers[-1]).open("rb") as layer:
            digests.append(f"sha256:{hashlib.file_digest(layer, 'sha256').hexdigest()}")
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": settings,
        "rootfs": {"type": "layers", "diff_ids": digests},
    }
    (parts / "config.json").write_text(json.dumps(config))
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": layers}]
    (parts / "manifest.json").write_text(json.dumps(manifest))
    with tarfile.open(parts.with_suffix(".tar"), "w") as archive:
        for part in parts.iterdir():
            archive.add(part, part.name)
    shutil.rmtree(parts)
    return parts.with_suffix(".tar")
