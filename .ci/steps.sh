# shellcheck shell=bash
# What .ci/run and .ci/release share: timed steps, and the installation of Debian's packages.
# After a failed step the others still run, so that one run shows every failure. The script then fails at its end.
unset PYTHONDONTWRITEBYTECODE  # hundreds of tests start processes, which should not compile everything again
if command -v cargo >/dev/null; then export RPCNET_BUILD_ENGINE=required; fi  # otherwise the tests would fall back to aioquic
export PIP_COMPILE=0  # Python compiles what is imported, which is a small part of the installed packages
export CARGO_PROFILE_DEV_DEBUG=0 CARGO_INCREMENTAL=0  # nothing is debugged, or built twice
export DEBIAN_FRONTEND=noninteractive
records=$(mktemp -d)
started=0  # background steps
finished=0
verdict=  # the last line of the output, if a script has one

# step COMMAND...: run a command, and record its time and its result.
step() {
    local start=$SECONDS result=passed
    echo "=== $*"
    "$@" || result=FAILED
    local seconds=$((SECONDS - start))
    printf '=== %3d:%02d  %s  %s\n' $((seconds / 60)) $((seconds % 60)) $result "$*" | tee -a "$records/summary"
}

# step_in_background COMMAND...: the same beside the following steps, at low priority, so that it fills the time in
# which they leave a core idle. It must not measure time. `finish_background` waits for it and prints its output.
step_in_background() {
    started=$((started + 1))
    step nice -n "${NICENESS:-10}" "$@" >"$records/$started.log" 2>&1 </dev/null &
    processes[started]=$!
}

finish_background() {
    while [ $finished -lt $started ]; do
        finished=$((finished + 1))
        wait "${processes[finished]}" || echo "===   -:--  FAILED  a step in the background" >>"$records/summary"
        cat "$records/$finished.log"
    done
}

# require PROGRAM...: fail if one is missing, so that tests which would be skipped without it do not count as passed.
require() {
    local program
    for program in "$@"; do
        command -v "$program" >/dev/null || { echo "$program is missing"; return 1; }
    done
}

finish() {
    local status=$?
    finish_background
    if [ -s "$records/summary" ]; then
        echo
        cat "$records/summary"
        printf '=== %3d:%02d  in total\n' $((SECONDS / 60)) $((SECONDS % 60))
    fi
    if grep -q '  FAILED  ' "$records/summary"; then status=1; fi
    if [ -n "$verdict" ]; then echo "$verdict"; fi
    rm -r "$records"
    exit $status
}
touch "$records/summary"
trap finish EXIT

# Tests that need a missing program are skipped, with the reason, so a failed installation is only reported.
can_install() {
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || return 1
    [ -n "${is_updated:-}" ] || apt-get update -q >/dev/null || true
    is_updated=yes
}

# install_packages [APT OPTION] PROGRAM:PACKAGE...: install the package of each program, or absolute path, that is missing.
install_packages() {
    local needed options=(-q -y -o DPkg::Lock::Timeout=900)  # Another step may be installing.
    case $1 in -*) options+=("$1"); shift ;; esac
    for needed in "$@"; do
        if command -v "${needed%:*}" >/dev/null || [[ $needed == /* && -e ${needed%:*} ]]; then continue; fi
        { can_install && apt-get install "${options[@]}" "${needed#*:}" >/dev/null; } ||
            echo "${needed#*:} could not be installed"
    done
}

# unpack_programs PATH:PACKAGE...: the same for packages that would start a server; only the program is taken from them.
unpack_programs() {
    local needed path package name
    for needed in "$@"; do
        path=${needed%:*} package=${needed#*:}
        name=${path##*/}
        if command -v "$name" >/dev/null; then continue; fi
        { can_install && (cd "$records" && apt-get download -q "$package" && dpkg-deb --extract "$package"_*.deb "$name" &&
            install "$name$path" /usr/local/bin/) >/dev/null 2>&1; } || echo "$name could not be installed"
    done
}

# use_optimized_python: if python3 was compiled without profile-guided optimization, as by pyenv, create .venv with the
# same minor version from conda-forge, which runs the tests faster. Without micromamba, nothing changes.
use_optimized_python() {
    local version prefix=$PWD/.venv/python-optimized
    [ ! -e .venv/bin/python ] && [ -z "${PYTHON:-}" ] && command -v micromamba >/dev/null || return 0
    version=$(python3 -c 'import sys, sysconfig
print(sysconfig.get_python_version())
sys.exit(sys.version_info < (3, 11) or "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS"))') || return 0
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "python=$version" || return 0
    make .venv/bin/pip PYTHON="$prefix/bin/python"
}
