# shellcheck shell=bash disable=SC2034
# What the packaging scripts share: the repository's location and version, and a scratch directory.

repository=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' "$repository/Cargo.toml")

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
umask 022

# Prints the calling script's header comment as its usage.
usage() {
    sed -n '2,/^[^#]/s/^# \{0,1\}//p' "$0" >&2
    exit 2
}

fail() {
    echo "error: $*" >&2
    exit 1
}

# Dates all packaged files with the last commit, so that the same inputs give the same bytes.
use_commit_time() {
    SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct)}
    export SOURCE_DATE_EPOCH
}

# Succeeds if the ELF executable $1 needs a dynamic loader. Unlike ldd, this works for every architecture.
is_dynamic() {
    local headers
    headers=$(readelf --program-headers --wide "$1") || fail "$1 is not a Linux executable"
    [[ $headers == *INTERP* ]]
}

# Prints the architecture of the ELF executable $1, as Debian and OCI name it.
architecture_of() {
    case $(LC_ALL=C readelf --file-header "$1") in
    *X86-64*) echo amd64 ;;
    *AArch64*) echo arm64 ;;
    *) fail "$1 is not a Linux executable for x86-64 or arm64" ;;
    esac
}

# Copies the notices that `build` wrote beside the executable $1 into the directory $2. Other builds have none.
copy_notices() {
    local notices
    notices=$(dirname "$1")/THIRD-PARTY-NOTICES
    [[ ! -e $notices ]] || install -m 644 "$notices" "$2"
}
