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

# install_postgresql: install the programs of the server, which tests start by themselves. Debian would also create a
# cluster of databases and start it, unless its settings forbid that during the installation.
has_postgresql() { command -v initdb >/dev/null || compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null; }
install_postgresql() {
    local setting=/etc/postgresql-common/createcluster.d/rpcnet-tests.conf
    if has_postgresql; then return; fi
    can_install || { echo "postgresql could not be installed"; return 0; }
    mkdir -p "${setting%/*}" && echo "create_main_cluster = false" >"$setting" || return
    install_packages --no-install-recommends initdb:postgresql
    rm "$setting"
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

# unpack_cpython_suite: put CPython's own tests where tests/ext/futures/test_executor_suites.py finds them.
# conda-forge's Python lacks them, and only Debian 14 (forky) has a package for this version. apt gets lists of its own
# for that release, so that the machine's sources stay as they are.
cpython_suite=.venv/cpython-suite-$(cat .python-version)
unpack_cpython_suite() {
    local version=${cpython_suite##*-} apt=$records/cpython-suite mirror
    [ ! -d "$cpython_suite" ] || return 0
    can_install || { echo "CPython's tests could not be installed"; return 0; }
    # shellcheck disable=SC2016
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
    local options=(-o Dir::Etc::SourceList=/dev/null -o "Dir::Etc::SourceParts=$apt/sources"
        -o "Dir::State::Lists=$apt/lists" -o "Dir::Cache=$apt")
    mkdir -p .venv "$apt"/{sources,lists/partial} &&
        echo "deb [target=Packages] $mirror forky main" >"$apt/sources/forky.list" &&
        (cd "$apt" && apt-get "${options[@]}" update && apt-get "${options[@]}" download "libpython$version-testsuite" &&
            dpkg-deb --extract ./*.deb files) >/dev/null &&
        mv "$apt/files/usr/lib/python$version/test" "$cpython_suite"
}
