"""Loads the program of another release into this process, under another package name.

The idea: the package imports its modules by their full names. If the name is replaced everywhere in
the source, both packages can be loaded side by side, without any connection. Only objects that pass
from one to the other must have the same classes: errors, and addresses of links. For these modules,
both use today's.

The rule it protects: a shared module still has everything that it had in that release, which `load`
checks.
"""

from __future__ import annotations

import ast
import importlib
import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from typing import TYPE_CHECKING, Any, Final

from chaos.rolling.programs import released

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from types import ModuleType

PACKAGE: Final = "aegis_cluster"
SHARED: Final = ("errors", "ids", "broker.network.transport")
MOVED: Final = {("0.1.0", "broker.network.transport"): "broker.transport"}
"""The names that shared modules have in a release, where they differ from today's."""
RENAMED: Final = {
    b"GroupId": b"LogId",
    b"METADATA_GROUP": b"METADATA_LOG",
    b"._hard_state_durable": b".is_hard_state_durable",
    b"thrift_": b"lazy_",
    b".stands": b".is_usable",
    b"def stands(self": b"def is_usable(self",
    b"direct_group": b"direct_log",
    b"self.fold = ": b"self.fold = self.state_machine = ",
    b"self.folds = ": b"self.folds = self.state_machines = ",
    b"folded": b"state_index",
    b"context.founders": b"context.initial_members",
    b"    founders: tuple[Member, ...]\n": b"    initial_members: tuple[Member, ...]\n",
    b"PATIENCE_MS": b"DOUBT_TIMEOUT_MS",
    b".holders()": b".hosting_nodes()",
    b"def holders(self)": b"def hosting_nodes(self)",
    b"LATER_TOPIC": b"DELAYED_TOPIC",
    b"self.noted: Mapping[str, Fold] = ": b"self.noted = self.auxiliary_machines = ",
    b".serving": b".is_ready_leader",
    b"def serving(self": b"def is_ready_leader(self",
    b"patience_doublings_max": b"timeout_doublings_max",
}
"""Words of a release that shared modules, settings and the simulator spell differently today."""


def load(release: str, module: str) -> Any:
    """A module of that release, such as "broker.shard". Raises `NotThere`."""
    name = f"{PACKAGE}_{release.replace('.', '_')}"
    if name not in sys.modules:
        source = released(release).source / PACKAGE
        sys.meta_path.insert(0, _Renamed(name, source))
        for now in SHARED:
            before = MOVED.get((release, now), now)
            shared = importlib.import_module(f"{PACKAGE}.{now}")
            _require_all(source / f"{before.replace('.', '/')}.py", shared)
            sys.modules[f"{name}.{before}"] = shared
    return importlib.import_module(f"{name}.{module}")


def _require_all(source: Path, module: ModuleType) -> None:
    """Raise `RuntimeError` if a shared module lacks a class or function that it had in that
    release."""
    defined = (ast.ClassDef, ast.FunctionDef)
    names = {node.name for node in ast.parse(source.read_text()).body if isinstance(node, defined)}
    if gone := sorted(name for name in names if not hasattr(module, name)):
        raise RuntimeError(f"{module.__name__} has no {gone} any more, so it cannot be shared.")


class _Renamed(MetaPathFinder):
    """Finds the modules of the renamed package in its source."""

    def __init__(self, name: str, source: Path) -> None:
        self._name = name
        self._source = source

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname.partition(".")[0] != self._name:
            return None
        place = self._source.joinpath(*fullname.split(".")[1:])
        file = place / "__init__.py" if place.is_dir() else place.with_suffix(".py")
        if not file.exists():
            return None
        loader: Any = _Loader(fullname, str(file))  # the stubs ask for `load_module`, which is gone
        return spec_from_file_location(fullname, file, loader=loader)


class _Loader(SourceFileLoader):
    def get_data(self, path: str) -> bytes:
        name = self.name.partition(".")[0]
        source = super().get_data(path).replace(PACKAGE.encode(), name.encode())
        for then, now in RENAMED.items():
            source = source.replace(then, now)
        return source

    def path_stats(self, path: str) -> Any:
        """Prevent cached bytecode, since the files there belong to the original name."""
        raise OSError
