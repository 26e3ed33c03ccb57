"""A real S3 server on 127.0.0.1: MinIO, as conda-forge builds it."""

from __future__ import annotations

import subprocess
import sys
import time
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Final, Self

MINIO: Final = Path(sys.prefix, "minio", "bin", "minio")
BUCKET: Final = "backups"
USER: Final = "aegis-tests"
PASSWORD: Final = "not-a-secret"
START_S: Final = 100.0


def environment_for(port: int) -> dict[str, str]:
    """Return the variables with which clients use this server, and no other."""
    return {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ALLOW_HTTP": "true",
        "AWS_ACCESS_KEY_ID": USER,
        "AWS_SECRET_ACCESS_KEY": PASSWORD,
        "AWS_REGION": "us-east-1",
    }


class MinioServer:
    """Runs within a `with` block, and has one bucket."""

    def __init__(self, directory: Path, port: int) -> None:
        self.port = port
        self.bucket = directory / "data" / BUCKET
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Self:
        self.bucket.mkdir(parents=True)
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        settings = {"ROOT_USER": USER, "ROOT_PASSWORD": PASSWORD, "BROWSER": "off", "UPDATE": "off"}
        environment = {f"MINIO_{name}": value for name, value in settings.items()}
        address = f"--address=127.0.0.1:{self.port}"
        log = self._directory / "minio.log"
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                [MINIO, "server", "--quiet", address, self.bucket.parent],
                env=environment | {"HOME": str(self._directory)},
                stdout=output,
                stderr=output,
            )
        deadline = time.monotonic() + START_S
        while not self._serves():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.kill()
                raise RuntimeError(f"MinIO has not started: {log.read_text()}")
            time.sleep(0.05)

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def _serves(self) -> bool:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=10)) as connection:
            try:
                connection.request("GET", "/minio/health/cluster")
                return connection.getresponse().status == 200
            except OSError:
                return False
