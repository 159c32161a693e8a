#!/usr/bin/env bash
# Selects the Python interpreter for the Makefile. Must work with bash 3.2, which macOS ships.
#
#     bash scripts/python.sh VENV check       # fails with a message if there is no usable Python
#     bash scripts/python.sh VENV run ARGS    # runs the Python of VENV, or the one to create VENV with
#     bash scripts/python.sh VENV is-newer    # succeeds if the Python of VENV is newer than the pins
venv=$1
action=$2
shift 2
oldest=11
newest_pinned=14 # also in pyproject.toml and requirements.txt

fail() {
    echo "Error: $*" >&2
    exit 2
}

run() { # PYTHON ARGS...: PYTHON is a path, which may have spaces, or a command with arguments
    local python=$1
    shift
    if command -v "$python" >/dev/null; then
        "$python" "$@"
    else
        eval "$python \"\$@\""
    fi
}

# Sets `version`, such as 3.11, and `minor`. Fails if PYTHON does not run, like an inactive pyenv shim.
read_version() { # PYTHON
    version=$(run "$1" -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null </dev/null)
    version=${version##*$'\n'} # a wrapper may print other lines first
    minor=${version#*.}
    [[ $version == [23].[0-9]* ]]
}

find_python() { # MAX_MINOR: sets `python` to the first suitable interpreter on the PATH
    for python in python3 python3.{11..30}; do
        read_version "$python" && ((oldest <= minor && minor <= $1)) && return
    done
}

if [ "$action" = is-newer ]; then
    read_version "$venv/bin/python" && ((minor > newest_pinned))
    exit
fi

needed="Python 3.$oldest or newer"
if [ -e "$venv/bin/activate" ] || [ -e "$venv/conda-meta" ]; then
    python=$venv/bin/python
    advice="Move $venv elsewhere, and try again to create a new environment."
    read_version "$python" || fail "The Python in $venv does not run. $advice"
    ((minor >= oldest)) || fail "$venv has Python $version, but $needed is required. $advice"
    existing=$version
    if [ "$action" = check ] && [ -n "$PYTHON" ]; then
        ignored="Warning: PYTHON=$PYTHON is ignored, because"
        if ! read_version "$PYTHON" || ((minor < oldest)); then
            echo "$ignored it is not a working $needed. Using Python $existing from $venv." >&2
        elif [ "$version" != "$existing" ]; then
            echo "$ignored $venv already has Python $existing. To switch, move $venv elsewhere first." >&2
        fi
    fi
elif [ -n "$PYTHON" ]; then
    python=$PYTHON
    advice="Set PYTHON to $needed, or unset it to search the PATH."
    read_version "$python" || fail "PYTHON=$python was not found or does not run. $advice"
    ((minor >= oldest)) || fail "PYTHON=$python is Python $version, which is too old. $advice"
elif ! find_python "$newest_pinned" && ! find_python 99; then
    fail "$needed is required, but none was found on the PATH. Install it from" \
        "https://www.python.org/downloads/, or with \`brew install python@3.$newest_pinned\` or" \
        "\`uv python install 3.$newest_pinned\`. If it is not on the PATH, pass PYTHON=/path/to/python to make."
fi

if [ "$action" = run ]; then
    run "$python" "$@"
fi
