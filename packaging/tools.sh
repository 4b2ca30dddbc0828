# Functions that the scripts in this folder share.
# shellcheck shell=bash

fail() {
    echo "$0: $*" >&2
    exit 1
}

# need COMMAND PACKAGE: installs the Debian package if the command is missing.
need() {
    command -v "$1" > /dev/null || install_from_debian "$2"
}

# need_python DIRECTORY REQUIREMENT: installs a program from PyPI into its own virtual environment.
need_python() {
    python3 -c 'import ensurepip' 2> /dev/null || install_from_debian python3-venv
    [[ -x $1/bin/pip ]] || python3 -m venv "$1"
    "$1/bin/pip" install --quiet --disable-pip-version-check "$2"
}

install_from_debian() {
    command -v apt-get > /dev/null || fail "this needs Debian or Ubuntu, and its package $1"
    local apt=(apt-get --quiet --yes --no-install-recommends)
    ((EUID == 0)) || apt=(sudo "${apt[@]}")
    echo "installing the Debian package $1"
    "${apt[@]}" update
    "${apt[@]}" install "$1"
}
