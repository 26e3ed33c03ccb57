"""Checks the rules for the source tree: which modules may import which, and what none may do.

The tables at the top are the rules; a new package needs a new entry. The modules are parsed, not
imported.
"""

from __future__ import annotations

import ast
import gc
import json
import re
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import pytest

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "aegis_cluster"

# The layers of the package, from the lowest to the highest. A module may import modules of lower
# layers and of its own. It belongs to the longest name here that begins its own name.
BOTH_SIDES = (
    "errors", "limits", "basics.topic_roles", "ids", "basics", "host", "versions", "config",
    "node_options", "node_config", "security.acl", "security", "network.pacing", "wire",
    "topic_options", "wire.topic_rules",
    "logins", "network", "archives",
)  # fmt: skip
NODES = (
    "raft", "cluster",
    "storage.types", "storage.files", "storage.log", "storage.journal", "storage.layout",
    "storage.objects",
    "storage.compaction", "storage.recovery", "storage.inspect", "storage.shard", "storage",
    "broker.context", "broker.machine_clock", "broker.network", "broker.parts", "broker.replica",
    "broker.environment", "broker.disk_rollback", "broker.majority", "broker.command_log",
    "broker.quotas.bookings",
    "broker.quotas.delays", "broker.tiering", "broker.records",
    "broker.reconcile", "broker.transactions.leaders", "broker.metadata", "broker.groups",
    "broker.subscriptions", "broker.feeds",
    "broker.index_file", "broker.events", "broker.transactions", "broker.delayed",
    "broker.subscriptions.workflows.mail", "broker.subscriptions.workflows.keeper",
    "broker.subscriptions.tasks.requests", "broker.subscriptions.workflows.requests",
    "broker.recovery", "broker.maintenance", "broker.moves",
    "broker.acl", "broker.quotas", "broker.audit",
    "broker.api", "broker",
    "node.view", "node",
)  # fmt: skip
STREAM = (
    # Plain values, from which a topology is made.
    "stream.errors", "stream.common", "stream.event_time", "stream.windows", "stream.record",
    "stream.keyed_state", "stream.aggregates", "stream.database", "stream.sinks.table_sink",
    "stream.tables.specs", "stream.node_specs", "stream.topology", "stream.settings",
    "stream.builder", "stream.other_sources",
    # The state of a task, to which the context of every step refers.
    "stream.stores", "stream.tables.logged", "stream.tables.rebuild", "stream.tables.consistency",
    "stream.views.workspace",
    # Steps.
    "stream.operators", "stream.tables", "stream.views", "stream.tables.shapes", "stream.sinks",
    # Applications.
    "stream.deployments", "stream.freshness", "stream.views.verify", "stream.runtime", "stream",
)  # fmt: skip
CLIENTS = (
    "client.outdated", "client.plans",
    "client.tracing", "client.outputs", "client.user_functions", "client.fixed_arguments",
    "client.connection", "client.admin", "client.home_loop", "client.reporter",
    "client.session", "client.delivery", "client.running_code", "client.message",
    "client.fixed_messages",
    "client.declared_topics", "client.topics", "client.health", "client.read.single_fetch",
    "client.subscriptions.record_reader", "client.read", "client.publish",
    "client.subscriptions.calls",
    "client.subscriptions.letter_headers", "client.subscriptions.settling_transaction",
    "client.tasks.batcher", "client.tasks.watcher", "client.tasks.calls",
    "client.subscriptions.handlers", "client.subscriptions.job",
    "client.subscriptions.replay", "client.tasks",
    "client.publish.transaction", "client.publish.producer", "client.subscriptions",
    "client.workflows", "client", "kafka", "schemas", "query", "node.bootstrap", "backup",
    "engine.embedded", "engine.shared_directory", "engine.project_nodes",
    "engine.calls", "engine.channel",
    "engine", "databases", "background.worker", "event",
    "background", "background.scheduling",
    "monitoring.explain", "cdc", *STREAM, "monitoring", "removal", "migration",
    "sync", "background.task_queue", "integrations", "http", "testing", "bench", "cli",
    "integrations.django.management",
)  # fmt: skip
LAYERS = (*BOTH_SIDES, *NODES, *CLIENTS)

# These modules give users access to names from all layers.
ENTRY_POINTS = {"", "__main__"}

# Packages above the client may not import the layers of the nodes, except these, for the reason
# given.
MAY_IMPORT_NODES = {
    "backup": "reads and writes logs and states as the nodes store them",
    "node.bootstrap": "is a client of its peers, and prepares a node's directory",
    "engine.embedded": "runs a node in the caller's process",
    "engine.shared_directory": "runs a node in one of its processes",
    "engine.project_nodes": "reads the files of a project's nodes",
    "testing": "simulates whole clusters",
    "bench": "starts a cluster",
    "cli": "starts nodes, and looks into their files",
}

# Cores are plain objects that make decisions. They may use only what their callers pass in.
CORES = (
    "raft/*.py",
    "cluster/metadata*.py",
    "cluster/moves.py",
    "cluster/planner.py",
    "cluster/recovery*.py",
    "cluster/users.py",
    "cluster/quotas.py",
    "network/pacing.py",
    "wire/audit_trail.py",
    "cluster/acls.py",
    "security/acl/*.py",
    "cluster/address_book.py",
    "cluster/joining.py",
    "cluster/disk_marks.py",
    "client/admin/readiness.py",
    "http/readiness.py",
    "node/bootstrap/empty_node.py",
    "node/bootstrap/answers.py",
    "cluster/internal_logs.py",
    "broker/*/commands.py",
    "broker/*/decisions.py",
    "broker/metadata/state_machine.py",
    "broker/*/table.py",
    "broker/replica/log_time.py",
    "broker/replica/producer_state.py",
    "broker/replica/producers.py",
    "broker/replica/remote_log.py",
    "basics/assignor.py",
    "basics/handover.py",
    "broker/groups/hosted.py",
    "broker/groups/readers.py",
    "broker/groups/reports.py",
    "broker/subscriptions/dispatcher.py",
    "broker/subscriptions/locks.py",
    "broker/subscriptions/scan.py",
    "broker/subscriptions/progress.py",
    "broker/subscriptions/queues.py",
    "broker/subscriptions/subscription.py",
    "broker/subscriptions/ranges.py",
    "broker/subscriptions/allowance.py",
    "broker/subscriptions/task_dispatcher.py",
    "broker/subscriptions/turns.py",
    "broker/subscriptions/tasks/*.py",
    "broker/subscriptions/workflows/*.py",
    "node/supervision.py",
    "node/view/frames.py",
    "node/view/leases.py",
    "node/view/table.py",
    "client/read/progress.py",
    "kafka/codec.py",
    "kafka/connection.py",
    "kafka/groups/c*.py",
    "kafka/groups/p*.py",
    "kafka/security/sasl_mechanisms.py",
    "kafka/messages/*.py",
    "stream/aggregates.py",
    "stream/common/columns.py",
    "stream/deployments/deployment.py",
    "stream/describe.py",
    "stream/deployments/fill_paths.py",
    "stream/deployments/migration.py",
    "stream/deployments/decisions.py",
    "stream/deployments/diff.py",
    "stream/deployments/conversion.py",
    "stream/deployments/edits.py",
    "stream/deployments/table_losses.py",
    "stream/deployments/plan.py",
    "stream/deployments/stored_names.py",
    "stream/stores/state.py",
    "stream/stores/due_times.py",
    "stream/stores/step_numbers.py",
    "stream/operators/*.py",
    "stream/tables/base.py",
    "stream/tables/captured.py",
    "stream/tables/consistency.py",
    "stream/tables/groups.py",
    "stream/tables/join.py",
    "stream/tables/output.py",
    "stream/tables/planner.py",
    "stream/tables/routing.py",
    "stream/tables/snapshots.py",
    "stream/runtime/stored_order.py",
    "stream/runtime/repartition*.py",
    "stream/runtime/wiring.py",
    "stream/runtime/task.py",
    "stream/sinks/write_table_step.py",
    "stream/node_specs.py",
    "stream/topology.py",
    "basics/text/json_text.py",
    "http/metrics/cluster.py",
    "monitoring/append_times.py",
    "monitoring/model.py",
    "monitoring/states.py",
    "monitoring/causes.py",
    "http/metrics/node.py",
    "http/metrics/text.py",
    "schemas/avro/schema.py",
    "schemas/comparison.py",
    "schemas/decisions.py",
    "schemas/json/[cnps]*.py",
    "schemas/model.py",
    "schemas/protobuf/comparison.py",
    "schemas/protobuf/[tw]*.py",
    "schemas/jobs.py",
    "schemas/records.py",
    "schemas/registry.py",
)
OUTSIDE_WORLD = {
    "asyncio", "concurrent", "datetime", "io", "multiprocessing", "os", "pathlib", "psutil",
    "random", "secrets", "select", "selectors", "shutil", "signal", "socket", "ssl",
    "subprocess", "tempfile", "threading", "time", "uuid", "zmq",
}  # fmt: skip

# After threads and sockets, a fork deadlocks (multiprocessing's default); the other modules can run
# code that comes from a disk or a peer.
FORBIDDEN_MODULES = {"multiprocessing", "pickle", "marshal", "shelve", "yaml", "dill"}
ALLOWED_MODULES = {
    "aegis_cluster/host/children.py": {"multiprocessing"},
    "aegis_cluster/stream/common/pool.py": {"pickle"},
}
"""A pool only talks to processes that it has started, over pipes that no other process has."""
FORBIDDEN_CALLS = {
    "print": "the library talks through return values, errors and logs",
    "eval": "it runs what it reads",
    "exec": "it runs what it reads",
    "hash": "it differs between processes for texts; use the partitioner or a checksum",
    "breakpoint": "it waits for nobody",
    "input": "it waits for nobody",
}


# Only `host/system` uses what some system or some build of Python lacks. Of the modules that
# differ, the others may use these names. A name that exists everywhere may be added.
SYSTEM = "aegis_cluster/host/system/"
PYTHON_INTERNALS = "aegis_cluster/host/python_internals.py"
SYSTEM_MODULES = {"ctypes", "fcntl", "grp", "msvcrt", "pty", "pwd", "resource", "termios", "tty"}
EVERYWHERE = {
    "os": "O_APPEND O_CREAT O_EXCL O_RDONLY O_RDWR O_TRUNC O_WRONLY DirEntry PathLike R_OK W_OK"
    " X_OK SEEK_CUR SEEK_END _exit access chdir chmod close cpu_count devnull dup dup2 environ"
    " fdopen fsdecode fsencode fspath fstat ftruncate get_terminal_size getcwd getpid getppid kill"
    " listdir lseek lstat makedirs mkdir open path pathsep pipe read remove rename replace rmdir"
    " scandir sep stat stat_result strerror times truncate unlink urandom utime walk write",
    "select": "select",
    "signal": "SIGINT SIGTERM SIG_DFL SIG_IGN Signals default_int_handler getsignal raise_signal"
    " set_wakeup_fd signal",
    "socket": "AF_INET AF_INET6 AF_UNSPEC IPPROTO_TCP SHUT_RD SHUT_RDWR SHUT_WR SOCK_STREAM"
    " SOCK_DGRAM"
    " SOL_SOCKET"
    " SO_ERROR SO_KEEPALIVE SO_LINGER SO_RCVBUF SO_REUSEADDR SO_SNDBUF TCP_NODELAY AddressFamily"
    " create_connection create_server gaierror getaddrinfo gethostname socket socketpair"
    " has_dualstack_ipv6",
}
SYSTEM_METHODS = {"add_reader", "add_signal_handler", "recvmsg", "sendmsg"}
SYSTEM_NAMES = ("sys.platform", "time.CLOCK_", "time.clock_", "time.tzset")
SYSTEM_PATHS = ("/proc/", "/sys/", "/dev/")
ALLOWED_SYSTEM_NAMES = {
    "aegis_cluster/integrations/celery/transport.py": {"add_reader"},  # that of Celery's own loop
    "aegis_cluster/host/child_log.py": {"os.set_blocking"},  # for the pipes of nodes
    "aegis_cluster/host/inbox.py": {"os.set_blocking"},
    "aegis_cluster/host/pool_workers.py": {"os.set_blocking"},  # only where SIGURG exists
    "aegis_cluster/testing/simulator/surroundings.py": {"time.CLOCK_REALTIME"},  # it replaces them
}


# Only the owner of tasks makes them, and the simulator, which is an event loop.
TASK_MAKERS = {"create_task", "ensure_future", "Task", "TaskGroup"}
MAY_MAKE_TASKS = {
    "aegis_cluster/client/workflows/event_loop.py",
    "aegis_cluster/basics/concurrency/tasks.py",
    "aegis_cluster/testing/simulator/event_loop.py",
    "aegis_cluster/testing/simulator/program.py",
}

# Only `host/children.py` starts processes that run beside their parent. `subprocess.run` may call
# a short tool, such as `git` or `initdb`, for benchmarks and tests.
PROCESS_STARTERS = re.compile(
    r"Popen|ProcessPoolExecutor|(create_)?subprocess_(exec|shell)"
    r"|subprocess\.(run|call|check_\w+|get\w*output)"
)
MAY_START_PROCESSES = {"aegis_cluster/host/children.py", f"{SYSTEM}processes.py"}  # daemons
MAY_RUN_TOOLS = ("bench.", "testing.")

# Only `Backoff` lets a pause grow. These times grow too, and are no pauses.
TIME_NAME = re.compile(r"(_s|_ms|_us|pause|delay|wait|sleep)$", re.IGNORECASE)
MAY_GROW = {
    "aegis_cluster/basics/concurrency/backoff.py": {"self.first_s"},
    "aegis_cluster/broker/replica/slow_commits.py": {"self._wait_ms"},  # a percentile of commits
    "aegis_cluster/cdc/postgres/source.py": {"SLOT_MS"},  # the timeout for making a slot
    "aegis_cluster/stream/runtime/commits.py": {"self._next_transaction_s"},  # a timeout
}

# How often, and in how many files, the package uses a private name of another object. These
# numbers may only fall.
PRIVATE_USES_MAX = 189
PRIVATE_USERS_MAX = 84


def dotted_name(path: Path) -> str:
    """A module's name below `aegis_cluster`; "" for the `__init__` that users import."""
    parts = path.relative_to(PACKAGE).with_suffix("").parts
    return ".".join(parts).removesuffix("__init__").removesuffix(".")


class Module(NamedTuple):
    """One parsed file of the package."""

    path: Path
    tree: ast.Module

    @property
    def dotted(self) -> str:
        return dotted_name(self.path)

    @property
    def name(self) -> str:
        return str(self.path.relative_to(ROOT))


PATHS = sorted(PACKAGE.rglob("*.py"))
NAMES = {dotted_name(path) for path in PATHS}


@pytest.fixture(scope="module")
def modules() -> Iterator[list[Module]]:
    """The trees live no longer than these tests, and the garbage collector does not go through
    them again and again."""
    gc.disable()
    yield [Module(path, ast.parse(path.read_text(encoding="utf-8"))) for path in PATHS]
    nodes.cache_clear()
    gc.enable()


@cache
def nodes(tree: ast.AST) -> list[ast.AST]:
    """Walk a tree once for all rules. None of them looks at a name without its surroundings."""
    return [node for node in ast.walk(tree) if not isinstance(node, ast.Name | ast.expr_context)]


def offenders(modules: list[Module], offences: Callable[[Module], object]) -> dict[str, object]:
    """Return what each module does against a rule, if anything."""
    return {module.name: found for module in modules if (found := offences(module))}


def imported_names(tree: ast.AST) -> Iterator[str]:
    """Return the full names of all imports in the module; `from a import b` gives `a.b`."""
    for node in nodes(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports must be absolute"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def without_type_checking(tree: ast.Module) -> ast.Module:
    """Return the module as it runs; a core may import types from anywhere for its annotations."""

    class Strip(ast.NodeTransformer):
        def visit_If(self, node: ast.If) -> ast.AST | list[ast.stmt]:
            if isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
                return node.orelse
            return self.generic_visit(node)

    copy = ast.parse(ast.unparse(tree))
    Strip().visit(copy)
    return copy


def modules_imported(tree: ast.AST) -> set[str]:
    """Return the imported modules of this package, by their names below `aegis_cluster`."""
    found = set()
    for name in imported_names(tree):
        package, _, rest = name.partition(".")
        if package == "aegis_cluster":
            while rest and rest not in NAMES:
                rest = rest.rpartition(".")[0]
            found.add(rest)
    return found


def layer_of(dotted: str) -> str:
    """Return the module's layer. Raises `ValueError` if it belongs to none."""
    layers = (layer for layer in LAYERS if f"{dotted}.".startswith(f"{layer}."))
    return max(layers, key=len)


def circles(imports: Mapping[str, set[str]]) -> list[set[str]]:
    """Return the groups of modules that import each other, directly or through others."""
    left = {name: imported & imports.keys() for name, imported in imports.items()}
    reach: dict[str, set[str]] = {}
    for start in left:
        seen, ahead = set(), [start]
        while ahead:
            for name in left[ahead.pop()] - seen:
                seen.add(name)
                ahead.append(name)
        reach[start] = seen
    found = {frozenset(b for b in reach[a] if a in reach[b]) for a in reach if a in reach[a]}
    return sorted(map(set, found), key=min)


def is_core(module: Module) -> bool:
    return any(module.path.match(f"aegis_cluster/{pattern}") for pattern in CORES)


def climbs(module: Module) -> set[str]:
    """Return the modules that it imports from layers above its own."""
    if module.dotted in ENTRY_POINTS:
        return set()
    level = LAYERS.index(layer_of(module.dotted))
    return {
        name
        for name in modules_imported(module.tree)
        if name and LAYERS.index(layer_of(name)) > level
    }


def calls(tree: ast.AST) -> set[str]:
    """Return the plain names that are called."""
    return {
        node.func.id
        for node in nodes(tree)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
    }


def packages_imported(tree: ast.AST) -> set[str]:
    return {name.partition(".")[0] for name in imported_names(tree)}


def system_names(tree: ast.AST) -> set[str]:
    """Return what a module uses that depends on the system."""
    imported = set(imported_names(tree))
    found = {name for name in imported if name.partition(".")[0] in SYSTEM_MODULES}
    used = set(imported)
    for node in nodes(tree):
        match node:
            case ast.Attribute(attr=name) if name in SYSTEM_METHODS:
                found.add(name)
            case ast.Attribute(value=ast.Name(id=module), attr=name) if module in imported:
                used.add(f"{module}.{name}")
            case ast.Call(
                func=ast.Name(id="getattr" | "hasattr"),
                args=[ast.Name(id=module), ast.Constant(value=str(name)), *_],
            ) if module in imported:
                used.add(f"{module}.{name}")
            case ast.Constant(value=str(text)) if text.startswith(SYSTEM_PATHS):
                found.add(text)
    for module, _, name in (full.partition(".") for full in used):
        if name and module in EVERYWHERE and name not in EVERYWHERE[module].split():
            found.add(f"{module}.{name}")
    return found | {name for name in used if name.startswith(SYSTEM_NAMES)}


def pythons_internals(tree: ast.AST) -> set[str]:
    """Return the private names of the standard library that a module uses, and `f_locals`."""
    standard = packages_imported(tree) & sys.stdlib_module_names
    found = set()
    for node in nodes(tree):
        match node:
            case ast.Attribute(attr="f_locals"):
                found.add("f_locals")
            case (
                ast.Attribute(value=ast.Name(id=module), attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "setattr"),
                    args=[ast.Name(id=module), ast.Constant(value=str(name)), *_],
                )
            ) if module in standard and re.match("_[a-z]", name):
                found.add(f"{module}.{name}")
    return found - {"os._exit"}  # which is documented


def task_makers(tree: ast.AST) -> set[str]:
    """Return the ways in which a module makes tasks. `Task` alone may be a type."""
    names = {name.removeprefix("asyncio.") for name in imported_names(tree)} - {"Task"}
    for node in nodes(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="asyncio"), attr=name)):
                names.add(name)
            case ast.Attribute(attr=name) if name != "Task":
                names.add(name)
    return names & TASK_MAKERS


def process_starters(tree: ast.AST) -> set[str]:
    """Return the ways in which a module starts processes. An imported class may be only a type."""
    names = set(imported_names(tree))
    for node in nodes(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id=module), attr=name)):
                names |= {name, f"{module}.{name}"}
            case ast.Call(func=ast.Attribute(attr=name) | ast.Name(id=name)):
                names.add(name)
    return set(filter(PROCESS_STARTERS.fullmatch, names))


def growing_times(tree: ast.AST) -> set[str]:
    """Return the times that are multiplied into themselves, or by a power that is no constant."""
    grown: list[ast.expr] = []
    for node in nodes(tree):
        match node:
            case ast.AugAssign(op=ast.Mult() | ast.LShift()):
                grown.append(node.target)
            case ast.BinOp(op=ast.LShift()) if not isinstance(node.right, ast.Constant):
                grown.append(node.left)
            case ast.BinOp(op=ast.Mult()):
                for time, factor in ((node.left, node.right), (node.right, node.left)):
                    is_power = isinstance(factor, ast.BinOp) and isinstance(factor.op, ast.Pow)
                    if is_power and not isinstance(factor.right, ast.Constant):
                        grown.append(time)
            case ast.Assign(targets=[ast.Name() | ast.Attribute() as target]):
                factors = [
                    ast.unparse(factor)
                    for part in ast.walk(node.value)
                    if isinstance(part, ast.BinOp) and isinstance(part.op, ast.Mult)
                    for factor in (part.left, part.right)
                ]
                if factors and ast.unparse(target) in factors:
                    grown.append(target)
    return set(filter(TIME_NAME.search, map(ast.unparse, grown)))


def test_tasks_are_made_by_their_owner_alone(modules: list[Module]) -> None:
    others = [module for module in modules if module.name not in MAY_MAKE_TASKS]
    assert offenders(others, lambda module: task_makers(module.tree)) == {}, (
        "use basics/concurrency/tasks.py"
    )


def test_child_processes_are_started_in_one_place(modules: list[Module]) -> None:
    def starters(module: Module) -> set[str]:
        allowed = {"subprocess.run"} if module.dotted.startswith(MAY_RUN_TOOLS) else set()
        return process_starters(module.tree) - allowed

    others = [module for module in modules if module.name not in MAY_START_PROCESSES]
    assert offenders(others, starters) == {}, "use host/children.py"


def test_no_module_has_a_growing_pause_of_its_own(modules: list[Module]) -> None:
    growing = offenders(modules, lambda module: growing_times(module.tree))
    assert growing == MAY_GROW, "use basics/concurrency/backoff.py"


def test_only_one_module_depends_on_the_system(modules: list[Module]) -> None:
    def of_the_system(module: Module) -> set[str]:
        return system_names(module.tree) - ALLOWED_SYSTEM_NAMES.get(module.name, set())

    others = [module for module in modules if not module.name.startswith(SYSTEM)]
    assert offenders(others, of_the_system) == {}, f"use {SYSTEM}"


def test_modules_import_only_their_own_and_lower_layers(modules: list[Module]) -> None:
    assert offenders(modules, climbs) == {}


def test_client_packages_do_not_import_the_layers_of_the_nodes(modules: list[Module]) -> None:
    def of_nodes(module: Module) -> set[str]:
        return {layer_of(name) for name in modules_imported(module.tree) if name} & set(NODES)

    packages = set(CLIENTS) - MAY_IMPORT_NODES.keys()
    inner = (module for module in modules if module.dotted not in ENTRY_POINTS)
    clients = [module for module in inner if layer_of(module.dotted) in packages]
    assert offenders(clients, of_nodes) == {}


def test_stream_processing_does_not_import_mirrors(modules: list[Module]) -> None:
    def of_mirrors(module: Module) -> set[str]:
        return {name for name in modules_imported(module.tree) if name.startswith("cdc.mirror")}

    stream = [module for module in modules if module.dotted.startswith("stream")]
    assert offenders(stream, of_mirrors) == {}, "what both use belongs in cdc.targets"


def test_there_are_no_circular_imports(modules: list[Module]) -> None:
    found = circles({module.dotted: modules_imported(module.tree) for module in modules})
    assert not found, [sorted(cycle) for cycle in found]


def test_cores_use_no_clock_no_files_no_network_and_no_threads(modules: list[Module]) -> None:
    def outside(module: Module) -> set[str]:
        runs = without_type_checking(module.tree)
        return packages_imported(runs) & OUTSIDE_WORLD | calls(runs) & {"open"}

    assert offenders([module for module in modules if is_core(module)], outside) == {}


def test_every_pattern_of_cores_names_a_module() -> None:
    assert [pattern for pattern in CORES if not any(PACKAGE.glob(pattern))] == []


def test_no_module_uses_forbidden_calls_or_modules(modules: list[Module]) -> None:
    def forbidden(module: Module) -> set[str]:
        called = calls(module.tree) & FORBIDDEN_CALLS.keys()
        imported = packages_imported(module.tree) - ALLOWED_MODULES.get(module.name, set())
        return {
            f"{call}: {FORBIDDEN_CALLS[call]}" for call in called
        } | imported & FORBIDDEN_MODULES

    assert offenders(modules, forbidden) == {}


def test_the_uses_of_private_names_only_get_fewer() -> None:
    rule = "--isolated", "--ignore-noqa", "--select=SLF001", "--output-format=json", "--exit-zero"
    command = [sys.executable, "-m", "ruff", "check", "--no-cache", *rule, str(PACKAGE)]
    uses = json.loads(subprocess.check_output(command))
    users = {Path(use["filename"]).resolve().relative_to(PACKAGE.resolve()) for use in uses}
    assert len(users) <= PRIVATE_USERS_MAX
    assert len(uses) <= PRIVATE_USES_MAX, "give the attribute an ordinary name"


def test_only_one_module_uses_what_is_private_to_python(modules: list[Module]) -> None:
    others = [module for module in modules if module.name != PYTHON_INTERNALS]
    assert offenders(others, lambda module: pythons_internals(module.tree)) == {}


def test_the_package_is_typed() -> None:
    assert (PACKAGE / "py.typed").exists()


# These tests run the checks on sources that break the rules.


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import aegis_cluster.raft.core", {"raft.core"}),
        ("from aegis_cluster import limits, errors", {"limits", "errors"}),
        ("from aegis_cluster.wire.frame import x", {"wire.frame"}),
        ("from aegis_cluster import StreamingEngine", {""}),
        ("def f():\n    from aegis_cluster import broker", {"broker"}),
        ("import os, aegis_clusters", set()),
    ],
)
def test_all_forms_of_imports_are_found(source: str, expected: set[str]) -> None:
    assert modules_imported(ast.parse(source)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os; os.fsync(1); os.close(1)", {"os.fsync"}),
        ("from os import fork, path", {"os.fork"}),
        ("import socket; hasattr(socket, 'TCP_INFO')", {"socket.TCP_INFO"}),
        ("import fcntl, sys; sys.platform", {"fcntl", "sys.platform"}),
        ("loop.add_reader(1, f); open(f'/proc/{pid}')", {"add_reader", "/proc/"}),
        ("def f(socket): socket.recv()", set()),
    ],
)
def test_all_forms_of_calls_to_the_system_are_found(source: str, expected: set[str]) -> None:
    assert system_names(ast.parse(source)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("asyncio.get_running_loop().create_task(work)", {"create_task"}),
        ("map(asyncio.ensure_future, works)", {"ensure_future"}),
        ("from asyncio import TaskGroup, create_task as start", {"TaskGroup", "create_task"}),
        ("asyncio.Task(work)", {"Task"}),
        ("task: asyncio.Task[None] = tasks.start(work)", set()),
    ],
)
def test_all_ways_to_make_a_task_are_found(source: str, expected: set[str]) -> None:
    assert task_makers(ast.parse(source)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("pause *= 2", {"pause"}),
        ("self._rest_s = min(2 * self._rest_s, LONGEST_S)", {"self._rest_s"}),
        ("sleep(min(RETRY_S * 1.3 ** failures, LONGEST_S))", {"RETRY_S"}),
        ("FIRST_MS << failures", {"FIRST_MS"}),
        ("wait_s = 2 * timeout_s; size *= 2; LONGEST_S * 10**3", set()),
    ],
)
def test_all_forms_of_growing_pauses_are_found(source: str, expected: set[str]) -> None:
    assert growing_times(ast.parse(source)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("subprocess.Popen(words); ProcessPoolExecutor(2)", {"Popen", "ProcessPoolExecutor"}),
        ("from subprocess import PIPE, run", {"subprocess.run"}),
        ("asyncio.subprocess.create_subprocess_exec(word)", {"create_subprocess_exec"}),
        ("child: subprocess.Popen[bytes] = children.start(words); asyncio.run(work)", set()),
    ],
)
def test_all_ways_to_start_a_process_are_found(source: str, expected: set[str]) -> None:
    assert process_starters(ast.parse(source)) == expected


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import sys; sys._getframe().f_locals", {"sys._getframe", "f_locals"}),
        ("import threading; getattr(threading, '_shutdown')", {"threading._shutdown"}),
        ("import os; os._exit(1); os.__name__; own._hidden", set()),
    ],
)
def test_uses_of_pythons_internals_are_found(source: str, expected: set[str]) -> None:
    assert pythons_internals(ast.parse(source)) == expected


def test_circular_imports_are_found():
    assert circles({"a": {"b"}, "b": {"c"}, "c": {"b", "d"}, "d": set()}) == [{"b", "c"}]


def test_imports_for_type_checking_are_not_counted() -> None:
    source = "if TYPE_CHECKING:\n    import random\nelse:\n    import time\nimport zlib"
    assert set(imported_names(without_type_checking(ast.parse(source)))) == {"time", "zlib"}
