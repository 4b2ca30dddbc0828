# The steps that the checks share. They run as root, inside a new Debian system.
# shellcheck shell=bash
set -Eeuo pipefail
trap 'echo "FAILED: $BASH_SOURCE:$LINENO: $BASH_COMMAND"' ERR

# check CLAIM COMMAND…: the command must succeed within $CHECK_S seconds, by default 30.
check() {
    local end=$((SECONDS + ${CHECK_S:-30}))
    until "${@:2}" > /test/output 2>&1; do
        ((SECONDS < end)) || { echo "FAILED: $1"; cat /test/output; exit 1; }
        sleep 0.1
    done
    echo "ok: $1"
}

# check_now CLAIM COMMAND…: the command must succeed at its first attempt.
check_now() {
    "${@:2}" > /test/output 2>&1 || { echo "FAILED: $1"; cat /test/output; exit 1; }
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

vm_json() {
    folkmoot vm show "$1" | tr -d ' \n'
}

token_of() {
    vm_json "$1" | grep -oP '"running_under":\{"[^"]+":\K[0-9]+'
}

# has_lease VM TOKEN: the VM still has the lease with this token.
has_lease() {
    prints '"lease":"held"' vm_json "$1" && [[ $(token_of "$1") == "$2" ]]
}

# freeze UNIT: stops the supervisor of the unit and its guard.
freeze() {
    kill -STOP "$(systemctl show --value --property MainPID "$1")" \
        "$(grep -slx lease-guard /proc/[0-9]*/comm | cut -d / -f 3)"
}

use_single_host() {
    sed -i '/^join_file/d' /etc/folkmoot/folkmoot.toml
}

write_data() {
    check "root writes through the socket" folkmoot put notes/kept '{"note":"before the upgrade"}'
    node=$(folkmoot --json status | grep -o '"node":"12D3[^"]*"' | sed -n 1p)
}

check_data() {
    check "$1" prints "before the upgrade" folkmoot get notes/kept
    check "the node has its old id" prints "$node" folkmoot --json status
}
