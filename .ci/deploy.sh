# shellcheck shell=bash
# The setup that `.ci/kubernetes` and `.ci/monitoring` share. Source this file from the repository root.

# shellcheck source=/dev/null
source .ci/steps.sh
: "${tools:?}"

if ((EUID != 0)); then
    echo 'run this script as root, because it creates network namespaces' >&2
    exit 1
fi

if [[ -z ${NOMAD:-} ]]; then
    NOMAD=$(dirname "$tools")/debug/nomad
    [[ -x $NOMAD ]] || cargo build --locked
fi
NOMAD=$(realpath "$NOMAD")
export NOMAD
PATH=$tools/deploy/bin:$PATH:/usr/sbin

python_packages() {
    [[ -x $tools/deploy/bin/pip ]] || python3 -m venv "$tools/deploy"
    "$tools/deploy/bin/pip" install --quiet --disable-pip-version-check pytest pyyaml types-pyyaml ruff==0.17.8 mypy==2.5.0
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
    "${apt[@]}" update && "${apt[@]}" install --yes --no-install-recommends "${missing[@]}" >/dev/null && return
    echo "cannot install ${missing[*]}" >&2
    return 1
}

lint_python() {
    local settings=(--no-cache --config tests/deploy/ruff.toml --config 'src = ["tests/deploy"]')
    ruff format "${settings[@]}" --check "$@"
    ruff check "${settings[@]}" "$@"
    mypy --strict --cache-dir "$tools/deploy/mypy" "$@"
}
