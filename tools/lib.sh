# The tools source this file after `set -euo pipefail`. It finds Python, and installs what they need into
# .venv.

ROOT=$(CDPATH='' cd -- "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
VENV=$ROOT/.venv

say() { printf '%s\n' "$*" >&2; }

is_new_enough() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1
}

# Prints how many microseconds a Python needs for a fixed piece of work. Builds of the same version can
# differ by half, depending on how they were optimized.
working_time() {
    "$1" -c '
import time

class Counter:
    def __init__(self, start): self.count = start
    def add(self, more): self.count += more

def work():
    kept = {}
    for number in range(20_000):
        counter = kept[number & 255] = Counter(number)
        counter.add(len([number]))

def measure():
    begun = time.process_time_ns()
    work()
    return time.process_time_ns() - begun

print(min(measure() for _ in range(4)) // 1000)'
}

# Prints the first of several Pythons, or the quickest one if the first takes a seventh longer. They are
# measured in turns and by their sums, because the speed of a machine changes, and one fast moment must
# not decide.
quickest() {
    local turn python best=$1
    local -A took=()
    if [ $# -gt 1 ]; then
        for turn in 1 2 3 4 5 6 7 8; do
            for python in "$@"; do
                took[$python]=$((${took[$python]:-0} + $(working_time "$python")))
            done
        done
        for python in "$@"; do
            if [ $((took[$python] * 8)) -lt $((took[$best] * 7)) ]; then best=$python; fi
        done
    fi
    printf '%s\n' "$best"
}

# Prints the path of a Python that is new enough and can make environments, or says what is missing.
find_python() {
    local candidate path found_old="" usable=()
    for candidate in python3.13 python3.12 python3.11 python3 python /usr/bin/python3.1[1-9] \
        "${HOME:-}"/.pyenv/versions/*/bin/python3 /usr/local/bin/python3 /opt/*/bin/python3; do
        candidate=$(command -v "$candidate" 2>/dev/null) || continue
        if ! is_new_enough "$candidate"; then
            found_old=$("$candidate" --version 2>/dev/null || printf '%s' "$found_old")
        elif ! path=$("$candidate" -c '
import ensurepip, os, sys, venv
print(os.path.realpath(sys.executable))' 2>/dev/null); then
            say "$candidate cannot make environments (its venv or ensurepip is missing)."
        elif [[ " ${usable[*]} " != *" $path "* ]]; then
            usable+=("$path")
        fi
    done
    if [ ${#usable[@]} -gt 0 ]; then
        quickest "${usable[@]}"
        return 0
    fi
    say "No Python 3.11 or newer was found${found_old:+ (only $found_old)}."
    say "Install one (for example: apt install python3.11 python3.11-venv, or pyenv install 3.11)"
    say "and run this again."
    return 1
}

# Prints a checksum of what the environment is made from. If it has changed, the environment is updated.
environment_stamp() {
    cksum <"$ROOT/pyproject.toml"
}

# Tells whether the environment is where it was made. Its files contain its path, so after a move or a copy
# it would run the programs at the old path.
is_at_home() {
    [ "$(cat "$VENV/.aegis-place" 2>/dev/null || printf '%s' "$ROOT")" = "$ROOT" ]
}

# Creates or updates $VENV, with the project and its test tools, unless it is up to date.
ensure_environment() {
    local stamp=$VENV/.aegis-stamp python
    if [ -f "$stamp" ] && [ "$(cat "$stamp")" = "$(environment_stamp)" ] &&
        is_new_enough "$VENV/bin/python" && is_at_home; then
        return 0
    fi
    # An incomplete environment is created again; any other is only updated.
    if ! is_at_home || ! is_new_enough "$VENV/bin/python" ||
        ! "$VENV/bin/python" -m pip --version >/dev/null 2>&1; then
        python=$(find_python) || return 1
        say "Making an environment in .venv with $("$python" --version), which takes a minute."
        rm -rf "$VENV"
        "$python" -m venv "$VENV"
        printf '%s' "$ROOT" >"$VENV/.aegis-place"
    fi
    if install_project; then
        environment_stamp >"$stamp"
    elif has_everything; then
        say "The installation failed, but the libraries that are already installed are sufficient."
    else
        say "The installation failed. The last lines of $VENV/install.log:"
        tail -n 15 "$VENV/install.log" >&2
        say "It needs the Python package index, or another source in PIP_INDEX_URL or PIP_FIND_LINKS."
        return 1
    fi
}

install_project() {
    say "Installing the project and its tools into .venv."
    "$VENV/bin/python" -m pip install --quiet --disable-pip-version-check \
        -e "$ROOT[test]" >"$VENV/install.log" 2>&1
}

# Tells whether an environment that could not be updated, for example without a network, is sufficient.
has_everything() {
    (cd "$ROOT" && "$VENV/bin/python" -m pip check && "$VENV/bin/python" -c \
        'import aegis_cluster, hypothesis, mypy, psutil, pytest, pytest_timeout, rich, xdist, zmq'
    ) >/dev/null 2>&1
}

# Tells whether there is what `use_compiled` needs: a C compiler and Python's headers.
can_compile() {
    command -v cc >/dev/null && "$VENV/bin/python" -c '
import os, sys, sysconfig
sys.exit(not os.path.exists(sysconfig.get_path("include") + "/Python.h"))' 2>/dev/null
}

run_wheel() {
    PYTHONPATH=$ROOT "$VENV/bin/python" -P -m tools.wheel "$@"
}

# Compiles the hot modules, and moves to build/compiled, where everything uses them.
use_compiled() {
    run_wheel --compile-only --no-profile
    cd "$ROOT/build/compiled"
    export PYTHONPATH=$PWD AEGIS_COMPILED=1
}

# The tests of change data capture need database servers. They start these themselves, and are skipped if a
# server is not installed.

# install_server PROGRAM DIRECTORY PACKAGE: installs a package of conda-forge, unless it is installed.
install_server() {
    if [ -x "$2/bin/$1" ]; then
        return 0
    fi
    command -v micromamba >/dev/null || return 1
    say "Installing $3 into .venv, for the tests of change data capture."
    if ! micromamba create -y -p "$2" -c conda-forge "$3" >"$2.log" 2>&1; then
        say "The installation failed; $2.log has the reason."
        rm -rf "$2"
        return 1
    fi
}

# install_package NAME...: installs packages of Debian, if the user is root.
install_package() {
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
        return 1
    fi
    say "Installing $*, for the tests."
    if ! { apt-get update && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends "$@"; } >"$VENV/$1.log" 2>&1; then
        say "The installation failed; $VENV/$1.log has the reason."
        return 1
    fi
}

# conda-forge has a newer PostgreSQL than most systems. Debian's package would also start a server, which
# the setting prevents.
ensure_postgres() {
    local settings=/etc/postgresql-common/createcluster.d
    if [ -n "${AEGIS_POSTGRES_BIN:-}" ] ||
        install_server postgres "$VENV/postgres" "postgresql>=18,<19" ||
        command -v postgres >/dev/null ||
        compgen -G "/usr/lib/postgresql/*/bin/postgres" >/dev/null; then
        return 0
    fi
    if [ "$(id -u)" = 0 ] && mkdir -p $settings; then
        echo "create_main_cluster = false" >$settings/none.conf
    fi
    install_package postgresql || say "There is no PostgreSQL, so its tests are skipped."
}

# These packages of Debian contain the programs, but start no server.
ensure_mariadb() {
    if (PATH=$PATH:/usr/sbin command -v mariadbd && command -v my_print_defaults) >/dev/null; then
        return 0
    fi
    install_package mariadb-server-core mariadb-client-core ||
        say "There is no MariaDB, so its tests are skipped."
}

# The tests run with the oldest supported version and with the newest.
ensure_mysql() {
    local version
    for version in 8.0.33 9.6.0; do
        install_server mysqld "$VENV/mysql-${version%%.*}" "mysql-server=$version" ||
            say "There is no MySQL $version, so its tests are skipped."
    done
}

# The comparison with Kafka and NATS starts their servers. It says which programs are missing, and its tests
# are then skipped.
ensure_peers() {
    PYTHONPATH=$ROOT "$VENV/bin/python" -m peers --install ||
        say "The servers of Kafka and NATS could not be installed, so their tests are skipped."
}

# Tests run clients of Kafka in other languages against the gateway. Java's come with `ensure_peers`.
ensure_kafka_clients() {
    command -v kcat >/dev/null || install_package kcat || say "There is no kcat, so its tests are skipped."
    ensure_kafkajs
    ensure_franz_go
}

# Go builds the program again only if its source has changed.
ensure_franz_go() {
    local place=$VENV/franz limit=()
    command -v timeout >/dev/null && limit=(timeout 240)
    if ! command -v go >/dev/null; then
        say "There is no Go, so the tests of franz-go are skipped."
    elif ! (cd "$ROOT/tests/kafka/clients/franz" && CGO_ENABLED=0 GOTOOLCHAIN=local \
        "${limit[@]}" go build -buildvcs=false -o "$place/franz" .) >"$place.log" 2>&1; then
        say "franz-go could not be built, so its tests are skipped; $place.log has the reason."
        rm -rf "$place"
    fi
}

ensure_kafkajs() {
    local place=$VENV/kafkajs
    if [ -d "$place/node_modules" ]; then
        return 0
    fi
    if ! command -v npm >/dev/null; then
        say "There is no npm, so the tests of KafkaJS are skipped."
    elif ! npm install --prefix "$place" --ignore-scripts --no-audit --no-fund \
        kafkajs@2.2.4 kafkajs-snappy@1.1.0 >"$place.log" 2>&1; then
        say "KafkaJS could not be installed, so its tests are skipped; $place.log has the reason."
        rm -rf "$place"
    fi
}

# Tests run pipelines on the gateway. Quix Streams allows only some versions of confluent-kafka, so Python's
# frameworks have their own environment.
ensure_frameworks() {
    local place=$VENV/frameworks
    PYTHONPATH=$ROOT "$VENV/bin/python" -m tests.kafka.pipelines.flink ||
        say "Flink could not be installed, so its test is skipped."
    [ -f "$place/.aegis-stamp" ] && return 0
    say "Installing FastStream and Quix Streams into .venv/frameworks."
    if "$VENV/bin/python" -m venv --clear "$place" && "$place/bin/python" -m pip install --quiet \
        --disable-pip-version-check "faststream[kafka]>=0.7,<0.8" "quixstreams>=3.28,<4"; then
        touch "$place/.aegis-stamp"
    else
        rm -rf "$place"
        say "They could not be installed, so their tests are skipped."
    fi
}
