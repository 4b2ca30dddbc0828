# The steps that both checks share. They run as root, inside a new Debian system.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "FAILED: $BASH_SOURCE:$LINENO: $BASH_COMMAND"' ERR

# check CLAIM COMMAND…: the command must succeed within 30 s.
check() {
    local end=$((SECONDS + 30))
    until "${@:2}" > /test/output 2>&1; do
        ((SECONDS < end)) || { echo "FAILED: $1"; cat /test/output; exit 1; }
        sleep 0.1
    done
    echo "ok: $1"
}

# prints PATTERN COMMAND…: the command prints the pattern. It may fail.
prints() {
    local text
    text=$("${@:2}" 2>&1) || true
    echo "$text"
    [[ $text =~ $1 ]]
}

as() {
    setpriv --reuid "$1" --regid "$(id -g "$1")" --clear-groups "${@:2}"
}

apt() {
    apt-get --yes "$@" > /test/output 2>&1 || { cat /test/output; return 1; }
}

use_single_host() {
    sed -i '/^join_file/d' /etc/folkmoot/folkmoot.toml
}

write_data() {
    check "root writes through the socket" folkmoot put notes/kept '{"note":"before the upgrade"}'
    node=$(folkmoot --json status | grep -o '"node":"[^"]*"' | sed -n 1p)
}

check_data() {
    check "$1" prints "before the upgrade" folkmoot get notes/kept
    check "the node has its old id" prints "$node" folkmoot --json status
}
