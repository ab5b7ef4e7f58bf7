# shellcheck shell=bash
# The setup that `.ci/packages`, `.ci/kubernetes`, `.ci/monitoring` and `.ci/repairs` share. Source it from the
# repository root.

# shellcheck source=/dev/null
source .ci/steps.sh
: "${tools:?}"

if ((EUID != 0)); then
    echo 'run this script as root, because it creates network namespaces' >&2
    exit 1
fi

find_executable
PATH=$tools/deploy/bin:$PATH:/usr/sbin

python_packages() {
    [[ -x $tools/deploy/bin/pip ]] || python3 -m venv "$tools/deploy"
    "$tools/deploy/bin/pip" install --quiet --disable-pip-version-check "$@"
}
