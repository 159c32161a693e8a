#!/usr/bin/env bash
# Builds a Windows Python in FOLDER, installs this project's wheel into it, and writes FOLDER/python,
# which runs it under Wine. The dependencies are the Windows wheels of the packages in .venv.
#
#     bash scripts/windows/setup.sh FOLDER
#
# Needs x86-64 Linux, micromamba, Wine and MinGW. As root on Debian, the last two are installed.
set -euo pipefail
root=$(readlink -f "$(dirname "$0")/../..")
pip=("$root/.venv/bin/python" -m pip --quiet --disable-pip-version-check)
mkdir -p "$1" && cd "$1"

if ! command -v wine >/dev/null || ! command -v x86_64-w64-mingw32-gcc >/dev/null; then
    apt-get update -qq && apt-get install -y -qq --no-install-recommends \
        wine64 wine gcc-mingw-w64-x86-64-win32 >/dev/null ||
        { echo "Install Wine and MinGW (x86_64-w64-mingw32-gcc), then try again." >&2; exit 2; }
fi
command -v micromamba >/dev/null ||
    { echo "Install micromamba, which provides the Windows Python, then try again." >&2; exit 2; }

cat >env.sh <<END
export WINEPREFIX="$PWD/prefix" WINEDEBUG=-all WINEPATH="Z:$PWD/py;Z:$PWD/py/Library/bin"
# Use Microsoft's C and C++ runtimes from conda-forge, since Wine's crash on torch's exceptions.
# Start neither installers nor a debugger.
export WINEDLLOVERRIDES="ucrtbase,vcruntime140,vcruntime140_1,msvcp140,msvcp140_atomic_wait,concrt140,vcomp140=n,b;mscoree=;mshtml=;winedbg.exe=d"
export KMP_AFFINITY=disabled # Intel's OpenMP calls a NUMA function that Wine lacks
# Under Wine, AMX instructions are illegal even if the CPU has them.
export ONEDNN_MAX_CPU_ISA=AVX512_CORE_BF16 MKL_ENABLE_INSTRUCTIONS=AVX512
export HF_HUB_DISABLE_SYMLINKS=1 # Wine 8 reports success without creating them
unset PYTHONDONTWRITEBYTECODE PYTHONUTF8 PYTHONIOENCODING PYTHONPATH HF_HUB_ETAG_TIMEOUT
END
cat >python <<END
#!/usr/bin/env bash
set -o pipefail
. "$PWD/env.sh"
wine "$PWD/py/python.exe" "\$@" </dev/null 2>&1 | cat # Wine cannot write to every kind of stream
END
chmod +x python

# pip evaluates environment markers for the host, so list the packages instead of resolving them.
unneeded='^(deepspeed|ray|mkdocs|mypy|ruff|playwright|axe|import-linter|grimp|ninja|uvloop|triton'
unneeded+='|nvidia|cuda|watchdog|hjson|librt|ast_serialize|greenlet)'
"$root/.venv/bin/python" -m pip freeze --all --exclude-editable | sed 's/+.*//' |
    grep -viE "$unneeded" | cat - <(printf 'colorama\ntzdata\n') >wanted.txt
if ! cmp -s wanted.txt installed.txt; then
    rm -rf py wheels
    micromamba create -y -q -p "$PWD/py" -c conda-forge --platform win-64 python=3.11
    rm -rf py/lib # packages with the Linux layout; Wine would confuse this folder with Lib
    "${pip[@]}" download --no-deps --platform win_amd64 --python-version 3.11 --only-binary=:all: \
        --dest wheels --requirement wanted.txt
    for wheel in wheels/*.whl; do
        "$root/.venv/bin/python" -m zipfile -e "$wheel" py/Lib/site-packages
    done
    rm -r wheels
    (. ./env.sh && wineboot -i && wine winecfg -v win10) >/dev/null 2>&1
    x86_64-w64-mingw32-gcc -shared -o prefix/drive_c/windows/system32/bcryptprimitives.dll \
        "$root/scripts/windows/prng.c" -ladvapi32
    mv wanted.txt installed.txt
fi

rm -rf dist
"${pip[@]}" wheel --no-deps --wheel-dir dist "$root"
./python -m pip install --quiet --disable-pip-version-check --no-warn-script-location --no-index \
    --no-deps --no-compile --force-reinstall dist/*.whl
