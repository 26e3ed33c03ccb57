"""Advice on installing an optional dependency."""

import os
import sys


def install_command(extra: str) -> str:
    """The command that adds an extra to this installation. Plain `pip` would miss the environment
    of a uv or pipx tool.
    """
    wanted = f"'aegis-cluster[{extra}]'"
    if os.path.exists(os.path.join(sys.prefix, "uv-receipt.toml")):
        return f"uv tool install --force {_with_origin(extra)}"
    if os.path.exists(os.path.join(sys.prefix, "pipx_metadata.json")):
        return f"pipx runpip {os.path.basename(sys.prefix)} install {wanted}"
    return f"pip install {wanted}"


def _with_origin(extra: str) -> str:
    """The requirement with the URL from which the package was installed, if any (PEP 610)."""
    import json
    from importlib.metadata import distribution

    origin = json.loads(distribution("aegis-cluster").read_text("direct_url.json") or "{}")
    url = origin.get("url")
    if vcs := origin.get("vcs_info"):
        url = f"{vcs['vcs']}+{url}@{vcs['commit_id']}"
    return f"'aegis-cluster[{extra}]{f' @ {url}' if url else ''}'"
