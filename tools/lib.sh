# The tools source this file after `set -euo pipefail`. It finds Python, and installs what they need into
# an environment of their own. They never change or delete one that they have not created.

ROOT=$(CDPATH='' cd -- "$(dirname "${BASH_SOURCE[0]}")/.." && pwd -P)
# Tells whether a path is free, or an environment that the tools have created.
is_ours() { [ -f "$1/.aegis-place" ] || ! { [ -e "$1" ] || [ -L "$1" ]; }; }

VENV=$ROOT/.venv
if [ -e "$ROOT/.tools-venv" ] || ! is_ours "$VENV"; then VENV=$ROOT/.tools-venv; fi
# Building one of these takes many minutes, so pip may take only their wheels.
WHEELS_ONLY=contourpy,cryptography,duckdb,grpcio,grpcio-tools,matplotlib,numpy,pandas,pyarrow
# Without stored bytecode, each of the many processes that the tools start compiles the package again.
unset PYTHONDONTWRITEBYTECODE
unset AEGIS_COMPILE # the environment has an editable installation

say() { printf '%s\n' "$*" >&2; }

is_new_enough() {
    "$1" -c 'import sys; sys.exit(sys.version_info < (3, 15))' >/dev/null 2>&1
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
    local turn at best=1 took=() # macOS's bash 3.2 has no arrays by name
    if [ $# -gt 1 ]; then
        for turn in 1 2 3 4 5 6 7 8; do
            for ((at = 1; at <= $#; at++)); do
                took[at]=$((${took[at]:-0} + $(working_time "${!at}")))
            done
        done
        for ((at = 2; at <= $#; at++)); do
            if [ $((took[at] * 8)) -lt $((took[best] * 7)) ]; then best=$at; fi
        done
    fi
    printf '%s\n' "${!best}"
}

# Prints the path of a Python that is new enough and can make environments, or says what is missing.
find_python() {
    local candidate path found_old="" usable=()
    for candidate in python3.15 python3 python /usr/bin/python3.1[5-9] \
        "${HOME:-}"/.pyenv/versions/*/bin/python3 /usr/local/bin/python3 /opt/*/bin/python3; do
        candidate=$(command -v "$candidate" 2>/dev/null) || continue
        if ! is_new_enough "$candidate"; then
            found_old=$("$candidate" --version 2>/dev/null || printf '%s' "$found_old")
        elif ! path=$("$candidate" -c '
import ensurepip, os, sys, venv
print(os.path.realpath(sys.executable))' 2>/dev/null); then
            say "$candidate cannot make environments (its venv or ensurepip is missing)."
        elif [[ " ${usable[*]:-} " != *" $path "* ]]; then
            usable+=("$path")
        fi
    done
    if [ ${#usable[@]} -gt 0 ]; then
        quickest "${usable[@]}"
        return 0
    fi
    say "No Python 3.15 or newer was found${found_old:+ (only $found_old)}."
    say "Install one (for example: uv python install 3.15, or pyenv install 3.15)"
    say "and run this again."
    return 1
}

# Prints a checksum of what the environment is made from. If it has changed, the environment is updated.
environment_stamp() {
    cat "$ROOT/pyproject.toml" "$ROOT/tools/constraints.txt" "$ROOT"/aegis_cluster/wire/codec/*.{py,pxd} | cksum
}

# Tells whether the environment is where it was made. Its files contain its path, so after a move or a copy
# it would run the programs at the old path.
is_at_home() {
    [ "$(cat "$VENV/.aegis-place" 2>/dev/null || printf '%s' "$ROOT")" = "$ROOT" ]
}

build_of() { "$1" -c 'import sys; print(sys.version)'; }

# Tells whether the environment works, and has the Python that AEGIS_PYTHON names, if that is set.
is_usable() {
    is_at_home && is_new_enough "$VENV/bin/python" &&
        [ "$(build_of "$VENV/bin/python")" = "$(build_of "${AEGIS_PYTHON:-$VENV/bin/python}")" ]
}

# ensure_environment [EXTRA]: creates or updates $VENV, with the project and an extra of it. That is `test`,
# which includes all others, unless another one is named; "" is none.
ensure_environment() {
    local extra=${1-test} python
    local stamp=$VENV/.aegis-stamp-$extra
    if [ -n "${AEGIS_PYTHON:-}" ] && ! is_new_enough "$AEGIS_PYTHON"; then
        say "AEGIS_PYTHON names $AEGIS_PYTHON, which is not a Python 3.15 or newer. Install it, or name another."
        return 1
    fi
    if ! is_ours "$VENV"; then
        say "The tools need $VENV, but have not created it. Move it away, and run this again."
        return 1
    fi
    if grep -qsxF "$(environment_stamp)" "$stamp" "$VENV/.aegis-stamp-test" && is_usable; then
        return 0
    fi
    # An incomplete environment is created again; any other is only updated.
    if ! is_usable || ! "$VENV/bin/python" -m pip --version >/dev/null 2>&1; then
        python=${AEGIS_PYTHON:-$(find_python)} || return 1
        say "Making an environment in ${VENV##*/} with $("$python" --version)."
        rm -rf "$VENV"
        mkdir "$VENV"
        printf '%s' "$ROOT" >"$VENV/.aegis-place" # first, so that an interrupted one is ours too
        in_checkout "$python" -m venv "$VENV"
    fi
    if install_project "$extra"; then
        environment_stamp >"$stamp"
    else
        say "The installation failed. The last lines of $VENV/install.log:"
        tail -n 15 "$VENV/install.log" >&2
        say "It needs the Python package index, or another source in PIP_INDEX_URL or PIP_FIND_LINKS."
        has_libraries "$extra" || return 1
        say "Going on with the libraries that are already installed."
    fi
}

# Runs a command whose temporary files and caches stay in the checkout.
in_checkout() {
    mkdir -p "$ROOT/.tmp"
    chmod +t "$ROOT/.tmp" # tests then find no aegis.toml or nodes of the checkout
    TMPDIR=$ROOT/.tmp PIP_CACHE_DIR=$VENV/cache/pip "$@"
}

# pinned_pip ENVIRONMENT CONSTRAINTS ARGUMENT...: the constraints, a path from the project's root, also hold
# for the libraries that build a package.
pinned_pip() (
    cd "$ROOT"
    PIP_CONSTRAINT=$2 PIP_BUILD_CONSTRAINT=$2 in_checkout "$1/bin/python" -m pip "${@:3}" \
        --disable-pip-version-check
)

# Python compiles what it imports, which is a small part of all.
pip_install() { pinned_pip "$1" "$2" install --no-compile --quiet "${@:3}"; }

# Reads pip's output, and prints a line for every tenth library and for each long step.
show_progress() {
    local line count=0
    while IFS= read -r line; do
        case $line in
        Collecting\ *)
            count=$((count + 1))
            if [ $((count % 10)) = 1 ]; then say "  fetching library $count: ${line#Collecting }"; fi
            ;;
        *Building\ *:\ started) say "  building ${line#*Building }" ;;
        Installing\ collected\ *) say "  unpacking the libraries" ;;
        esac
    done
}

# install_with CONSTRAINTS EXTRA
install_with() {
    PYTHONUNBUFFERED=1 pinned_pip "$VENV" "$1" install --no-compile --progress-bar=off \
        --only-binary="$WHEELS_ONLY" -e ".${2:+[$2]}" 2>&1 | tee "$VENV/install.log" | show_progress
}

install_project() {
    say "Installing the project${1:+ and its extra \"$1\"} into ${VENV##*/}."
    # pip uses one processor. Later, each of several processes would compile the same modules.
    "$VENV/bin/python" -m compileall -qq "$ROOT/aegis_cluster" "$ROOT/chaos" >/dev/null 2>&1 &
    install_with tools/constraints.txt "$1" && return 0
    grep -qE "ResolutionImpossible|No matching distribution found for (${WHEELS_ONLY//,/|})" \
        "$VENV/install.log" || return 1
    say "A pinned library has no wheel for this Python. Trying other versions of the large ones."
    grep -viE "^(${WHEELS_ONLY//,/|})==" "$ROOT/tools/constraints.txt" >"$VENV/constraints.txt"
    install_with "${VENV##*/}/constraints.txt" "$1"
}

# Tells whether an environment that could not be updated, for example without a network, is sufficient.
has_libraries() {
    local modules=aegis_cluster,psutil,rich,zmq
    [[ $1 != test* ]] || modules+=,hypothesis,pytest,pytest_timeout,xdist
    [ "$1" != docs ] || modules+=,zensical
    [ "$1" != test ] || modules+=,mypy
    (cd "$ROOT" && "$VENV/bin/python" -m pip check && "$VENV/bin/python" -c "import $modules") \
        >/dev/null 2>&1
}

# Tells whether there is what `use_compiled` needs: a C compiler and Python's headers.
can_compile() {
    (cd "$ROOT" && "$VENV/bin/python" -c 'from tools.backend import compiler; compiler.require()') 2>/dev/null
}

ensure_compiled() {
    PYTHONPATH=$ROOT "$VENV/bin/python" -P -m tools.compiled
}

# Compiles the hot modules, and moves to build/compiled, where everything uses them.
use_compiled() {
    ensure_compiled
    cd "$ROOT/build/compiled"
    export PYTHONPATH=$PWD AEGIS_COMPILED=1
}
