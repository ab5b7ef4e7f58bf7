# shellcheck shell=bash
# Functions that the scripts in this folder share: timed steps and tool installation. Source this file from the
# repository root.

mkdir -p "${CARGO_TARGET_DIR:-target}/tools"
tools=$(cd "${CARGO_TARGET_DIR:-target}/tools" && pwd)
PATH=$tools/bin:$PATH

# A check must give the same result in every run, so only `.ci/search` draws new cases for the property tests.
export PROPTEST_RNG_SEED=1

step_times='' step_name='' step_began=0

# Ends the current step and starts a step with the label $1.
step() {
    [[ -z $step_name ]] || step_times+=$(printf '\n%6d s  %s' $((SECONDS - step_began)) "$step_name")
    step_name=$1 step_began=$SECONDS
    printf '\n== %s (%ss)\n' "$1" "$SECONDS"
}

# Prints the duration of each step.
finish() {
    step 'done'
    printf '%s\n%6d s  total\n' "$step_times" "$SECONDS"
}

# Sets the environment in which the tests are built. Scripts that share it also share the build.
test_build_environment() {
    export CARGO_TERM_COLOR=never RUST_BACKTRACE=1
    export RUSTC_WRAPPER=${RUSTC_WRAPPER:-$PWD/.ci/rustc}
    # RUSTFLAGS replaces the flags in .cargo/config.toml, which the tests need.
    [[ -z ${RUSTFLAGS+set} ]] || export RUSTFLAGS="$RUSTFLAGS --cfg tokio_unstable"
}

# Exports NOMAD, the absolute path of the executable to test. Unless the variable is set, that is the debug executable,
# which is built if it is missing.
find_executable() {
    if [[ -z ${NOMAD:-} ]]; then
        NOMAD=$(dirname "$tools")/debug/nomad
        [[ -x $NOMAD ]] || cargo build --locked
    fi
    NOMAD=$(realpath "$NOMAD")
    export NOMAD
}

cannot_run=77

# Ends the script because the machine lacks $1. `.ci/all` then reports the step as not run.
missing() {
    echo "skipped: the step needs $1" >&2
    exit "$cannot_run"
}

# Runs a command that installs tools, and ends the script like `missing` if that fails.
require() {
    "$@" || missing "the tools that this command could not install: $*"
}

# Provides the command $1, if it is missing, from the conda-forge packages that follow.
conda_program() {
    [[ ! -d $tools/of-$1/bin ]] || PATH=$tools/of-$1/bin:$PATH
    command -v "$1" >/dev/null && return
    micromamba create --yes --quiet --prefix "$tools/of-$1" --channel conda-forge "${@:2}" >/dev/null ||
        missing "$1, or micromamba to install it"
    PATH=$tools/of-$1/bin:$PATH
}

# Installs those of the named Debian packages that are missing.
debian_packages() {
    local package missing=()
    for package; do
        [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] ||
            missing+=("$package")
    done
    ((${#missing[@]})) || return 0
    local apt=(env DEBIAN_FRONTEND=noninteractive apt-get --quiet --quiet)
    ((EUID == 0)) || apt=(sudo --non-interactive "${apt[@]}")
    "${apt[@]}" update && "${apt[@]}" install --yes --no-install-recommends "${missing[@]}" >/dev/null && return
    echo "cannot install ${missing[*]}" >&2
    return 1
}

# Installs the Cargo subcommand $1 if it is missing. Prefers conda-forge, because building the tool takes minutes, and
# otherwise builds version $2 without optimization.
tool() {
    [[ ! -d $tools/of-$1/bin ]] || PATH=$tools/of-$1/bin:$PATH
    command -v "$1" >/dev/null && return
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$tools/of-$1" --channel conda-forge "$1" >/dev/null && {
            PATH=$tools/of-$1/bin:$PATH
            return
        }
    fi
    cargo install --quiet --locked --debug --root "$tools" "$1@$2" || {
        echo "skipped: $1 cannot be installed"
        return 1
    }
}

# Installs a linter and a type checker for Python.
python_tools() {
    [[ ! -x $tools/python/bin/mypy ]] || return 0
    python3 -m venv "$tools/python" &&
        "$tools/python/bin/pip" install --quiet --disable-pip-version-check ruff==0.17.9 mypy==2.5.0 && return
    echo 'skipped: ruff and mypy cannot be installed'
    return 1
}

# Prints the path of a Redis 7.2 server, which it installs from conda-forge if it is missing.
redis_server() {
    local server
    for server in "${NODENOMAD_REDIS_SERVER:-redis-server}" "$tools/redis-7.2/bin/redis-server"; do
        [[ $("$server" --version 2>/dev/null) != *' v=7.2.'* ]] || { command -v "$server" && return; }
    done
    command -v micromamba >/dev/null &&
        micromamba create --yes --quiet --prefix "$tools/redis-7.2" --channel conda-forge 'redis-server=7.2' >/dev/null &&
        echo "$server"
}
