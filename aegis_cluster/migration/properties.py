"""Reads a Kafka client's properties file, for Java or for librdkafka, as librdkafka's settings."""

from __future__ import annotations

import re
import ssl
import struct
from pathlib import Path
from typing import Final

import javaproperties

from aegis_cluster.errors import ConfigError

FILE_BYTES_MAX: Final = 1_000_000
_JKS: Final = b"\xfe\xed\xfe\xed"
_PEM: Final = b"-----BEGIN"
_OF_LIBRDKAFKA: Final = re.compile(r"^\s*(sasl\.password|ssl\.ca\.location)\s*=", re.MULTILINE)
"""Settings that Java lacks. In such a file, a backslash is an ordinary character."""
_RENAMED: Final = {
    "ssl.truststore.certificates": "ssl.ca.pem",
    "ssl.keystore.certificate.chain": "ssl.certificate.pem",
    "ssl.keystore.key": "ssl.key.pem",
    "sasl.oauthbearer.token.endpoint.url": "sasl.oauthbearer.token.endpoint.url",
    "sasl.mechanisms": "sasl.mechanism",
}
_JAAS: Final = {
    "username": "sasl.username",
    "password": "sasl.password",
    "clientId": "sasl.oauthbearer.client.id",
    "clientSecret": "sasl.oauthbearer.client.secret",
    "scope": "sasl.oauthbearer.scope",
    "principal": "sasl.kerberos.principal",
    "keyTab": "sasl.kerberos.keytab",
}
_OF_CONNECTIONS: Final = ("security.protocol", "sasl.", "ssl.", "enable.ssl.", "client.id")
_ONLY_FOR_JAVA: Final = re.compile(
    r"ssl\.(truststore\..*|keystore\.type|protocol|enabled\.protocols|provider|.*manager\..*)"
    r"|sasl\.(jaas\.config|login\..*|client\..*)"
)


def read_properties(path: Path) -> dict[str, str]:
    """Parse a file as its own client does. Raises `ConfigError`."""
    try:
        text = _read(path).decode("utf-8-sig")
        if _OF_LIBRDKAFKA.search(text):
            text = text.replace("\\", "\\\\")
        properties = {name: value.rstrip() for name, value in javaproperties.loads(text).items()}
    except UnicodeDecodeError as error:
        raise ConfigError(f"{path} is not UTF-8 text. Save it as that.") from error
    except ValueError as error:
        raise ConfigError(f"{path} has a wrong escape. Write a backslash as two.") from error
    is_known = any(name.startswith(("bootstrap.servers", *_OF_CONNECTIONS)) for name in properties)
    prefixed = [name for name in properties if name.endswith(".security.protocol")]
    if not is_known or (prefixed and "security.protocol" not in properties):
        raise ConfigError(
            f"{path} has none of a Kafka client's settings for its login. Write them as"
            " security.protocol=SASL_SSL, each on a line and without a prefix."
        )
    return properties


def client_settings(properties: dict[str, str]) -> dict[str, str]:
    """Return the settings for connections. Those of producers and consumers are left out."""
    settings = {
        _RENAMED.get(name, name): value
        for name, value in properties.items()
        if name in _RENAMED or (name.startswith(_OF_CONNECTIONS) and not _ONLY_FOR_JAVA.match(name))
    }
    jaas = properties.get("sasl.jaas.config", "")
    for name, *forms in re.findall(
        r"""(\w+)\s*=\s*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|([^\s;]+))""", jaas
    ):
        if name in _JAAS:
            settings[_JAAS[name]] = re.sub(r"\\(.)", r"\1", "".join(forms))
    if "sasl.oauthbearer.client.id" in settings:
        settings.setdefault("sasl.oauthbearer.method", "oidc")
    if settings.get("ssl.endpoint.identification.algorithm") == "":
        settings["ssl.endpoint.identification.algorithm"] = "none"
    if location := properties.get("ssl.truststore.location"):
        settings["ssl.ca.pem"] = _trusted(Path(location), properties.get("ssl.truststore.password"))
    if location := settings.get("ssl.keystore.location"):
        _use_keystore(Path(location), settings)
    for name in ("ssl.ca.pem", "ssl.certificate.pem", "ssl.key.pem"):
        if name in settings:
            settings[name] = _in_lines(settings[name])
    return settings


def _in_lines(pem: str) -> str:
    """Restore the line breaks of PEM blocks, which a properties file may have joined."""
    blocks = re.findall(r"(-----BEGIN [^-]+-----)(.*?)(-----END [^-]+-----)", pem, re.DOTALL)
    lines = [
        line
        for begin, body, end in blocks
        for line in (begin, *re.findall(".{1,64}", "".join(body.split())), end)
    ]
    return "\n".join(lines) + "\n"


def _use_keystore(path: Path, settings: dict[str, str]) -> None:
    data = _read(path)
    if data.startswith(_JKS):
        raise ConfigError(
            f"The key in {path} cannot be read, because it is a JKS file. Convert it: keytool"
            f" -importkeystore -srckeystore {path} -destkeystore client.p12 -deststoretype PKCS12"
        )
    if _PEM in data:
        settings["ssl.certificate.location"] = settings["ssl.key.location"] = str(path)
        del settings["ssl.keystore.location"]
        settings.pop("ssl.keystore.password", None)


def _trusted(path: Path, password: str | None) -> str:
    """Return the certificates of a PEM, JKS or PKCS #12 file, as PEM."""
    data = _read(path)
    if _PEM in data:
        return data.decode("latin-1")
    try:
        certificates = _in_jks(data) if data.startswith(_JKS) else _in_pkcs12(data, password)
    except (ValueError, struct.error) as error:
        raise ConfigError(
            f"The truststore {path} cannot be read: {error}. Check its password, or use a PEM file."
        ) from error
    if not certificates:
        raise ConfigError(f"The truststore {path} has no certificate.")
    return "".join(map(ssl.DER_cert_to_PEM_cert, certificates))


def _in_jks(data: bytes) -> list[bytes]:
    position = 8

    def take(size: int) -> bytes:
        nonlocal position
        position += size
        return data[position - size : position]

    def number(form: str) -> int:
        return int(struct.unpack(form, take(struct.calcsize(form)))[0])

    certificates = []
    for _ in range(number(">I")):
        has_key = number(">I") == 1
        take(number(">H") + 8)  # its name and time
        if has_key:
            take(number(">I"))
        for _ in range(number(">I") if has_key else 1):
            take(number(">H"))  # its type
            certificates.append(take(number(">I")))
    return certificates


def _in_pkcs12(data: bytes, password: str | None) -> list[bytes]:
    from cryptography.hazmat.primitives.serialization import Encoding, pkcs12

    _, first, others = pkcs12.load_key_and_certificates(data, (password or "").encode() or None)
    return [each.public_bytes(Encoding.DER) for each in (first, *others) if each is not None]


def _read(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        raise ConfigError(f"{path} cannot be read: {getattr(error, 'strerror', error)}.") from error
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{path} has more than {FILE_BYTES_MAX:,} bytes. Is it the right file?")
    return data
