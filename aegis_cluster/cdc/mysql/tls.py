"""Reads the TLS options of a MySQL address, with the meanings that the client `mysql` gives them.

PyMySQL's own options of these names verify nothing unless further ones are set.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Final, NamedTuple

from aegis_cluster.errors import ConfigError, SourceError

MODES: Final = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
_FILES: Final = ("ssl_ca", "ssl_capath", "ssl_cert", "ssl_key")
_MARIADB: Final = "ssl_verify_server_cert"
OPTIONS: Final = ("ssl_mode", *_FILES, _MARIADB)
_SWITCH: Final = {"1": True, "true": True, "on": True, "0": False, "false": False, "off": False}


class Tls(NamedTuple):
    mode: str = "PREFERRED"
    ssl_ca: str | None = None
    ssl_capath: str | None = None
    ssl_cert: str | None = None
    ssl_key: str | None = None

    @classmethod
    def of(cls, given: Mapping[str, str]) -> Tls:
        """Read the options. Raises `ConfigError`, also for options that contradict each other."""
        files = {name: given[name] for name in _FILES if name in given}
        if empty := [name for name, file in files.items() if not file]:
            raise _refused(f"an empty {empty[0]}; name a file, or leave it out")
        verifies_name = _SWITCH.get(given.get(_MARIADB, "0").lower())
        if verifies_name is None:
            raise _refused(f"{_MARIADB}={given[_MARIADB]}; allowed: true, false")
        has_authority = "ssl_ca" in files or "ssl_capath" in files
        if verifies_name:
            least = "VERIFY_IDENTITY"
        elif has_authority:
            least = "VERIFY_CA"
        else:
            least = "REQUIRED" if files else "DISABLED"
        mode = given.get("ssl_mode", "PREFERRED" if least == "DISABLED" else least).upper()
        if mode not in MODES:
            raise _refused(f"ssl_mode={mode}; allowed: {', '.join(MODES)}")
        if MODES.index(mode) < MODES.index(least):
            raise _refused(f"ssl_mode={mode}, which ignores its other options; they need {least}")
        if mode == "VERIFY_CA" and not has_authority:
            raise _refused("ssl_mode=VERIFY_CA; add ssl_ca, the file of the server's authority")
        if "ssl_key" in files and "ssl_cert" not in files:
            raise _refused("ssl_key; add ssl_cert")
        return cls(mode, **files)

    @property
    def is_required(self) -> bool:
        return self.mode not in ("DISABLED", "PREFERRED")

    def context(self) -> ssl.SSLContext:
        """Read the files, which may have been renewed. Raises `SourceError`."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = self.mode == "VERIFY_IDENTITY"
        try:
            if self.mode == "REQUIRED":
                context.verify_mode = ssl.CERT_NONE
            elif self.ssl_ca or self.ssl_capath:
                context.load_verify_locations(self.ssl_ca, self.ssl_capath)
            else:
                context.load_default_certs()
            if self.ssl_cert:
                context.load_cert_chain(self.ssl_cert, self.ssl_key, password="")
        except (OSError, ValueError) as error:
            files = ", ".join(filter(None, self[1:]))
            raise SourceError(
                f"The certificates for MySQL cannot be loaded from {files}: {error}. Name readable"
                " files in PEM format, and a key without a password."
            ) from None
        return context


def _refused(text: str) -> ConfigError:
    return ConfigError(f"The address of MySQL has {text}.")
