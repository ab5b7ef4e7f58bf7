# shellcheck shell=bash
# The setup that `.ci/packages`, `.ci/kubernetes`, `.ci/monitoring` and `.ci/repairs` share. Source it from the
# repository root.

# shellcheck source=/dev/null
source .ci/steps.sh
: "${tools:?}"

((EUID == 0)) || missing 'root, to create network namespaces'

find_executable
PATH=$tools/deploy/bin:$PATH:/usr/sbin

python_packages() {
    [[ -x $tools/deploy/bin/pip ]] || require python3 -m venv "$tools/deploy"
    require "$tools/deploy/bin/pip" install --quiet --disable-pip-version-check "$@"
}
