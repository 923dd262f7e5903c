# shellcheck shell=bash disable=SC2034
# Which steps a release needs, and which of them have passed. .ci/release says what each step runs.
#
# A result only holds for the files that were tested. So the record of a passed step is a hash of these files, and a
# step is due again when the hash changes. Uncommitted changes get no record, because some steps test a clone.

# The steps of every release. `marked` runs first and alone, because it finds the most faults, and each fix makes all
# steps due again. Then come the steps that leave a core idle, while the background steps run.
at_first=(marked)
in_background=(pythons extras)
in_foreground=(ssh slurm lowest newest spawned macos coverage manual)
of_every_release=("${at_first[@]}" "${in_background[@]}" "${in_foreground[@]}")
by_subject=(compare net large aioquic simulations windows torch dashboard integrations log_export benchmarks deploy)
on_request=(exhaustive combinations all_spawned)

# A release needs a step of `by_subject` if one of these paths has changed since the last release. They include the
# step's own tests, and are patterns for git.
declare -A subject_of=(
    [compare]="rpcnet/_clients rpcnet/_handlers rpcnet/_core/balancing rpcnet/_core/scheduling rpcnet/_core/calls
        tests/campaign tests/e2e/test_no_worse_than_release.py tests/benchmarks/test_incidents.py"
    [net]="rpcnet/_net rpcnet/_tasks rpcnet/_builtin rpcnet/_core/membership rpcnet/_core/detector
        rpcnet/_core/partition engine tests/realnet"
    [large]="rpcnet/_core/codec rpcnet/_net/rpc rpcnet/files.py engine/src/codec tests/large"
    [aioquic]="rpcnet/_net/quic tests/net/quic"
    [simulations]="rpcnet/_net/quic/python_engine rpcnet/_simulator/net tests/sim"
    [windows]="rpcnet/_net/udp rpcnet/_util rpcnet/cli/_keyboard.py rpcnet/cli/_hangup.py rpcnet/cli/_serving.py
        rpcnet/_processes/launching.py rpcnet/_processes/process.py tests/e2e/test_every_system.py .ci/wine"
    [torch]="rpcnet/ext/torch.py examples/chat_model tests/ext/test_torch_tensors.py tests/e2e/test_chat_model.py"
    [dashboard]="rpcnet/_dashboard tests/dashboard"
    [integrations]="rpcnet/ext/sync rpcnet/_handlers/threads deploy tests/processes/test_django_recipe.py
        tests/benchmarks/test_overload_benchmark.py tests/deploy/test_deploy_files.py"
    [log_export]="rpcnet/ext/opentelemetry rpcnet/_util/*log*.py tests/e2e/test_auto_instrumentation.py"
    [benchmarks]="benchmarks tests/benchmarks"
    [deploy]="deploy rpcnet/cli/_serving.py rpcnet/cli/_metrics.py rpcnet/cli/_first_process.py rpcnet/cli/_hangup.py
        rpcnet/_processes/exit_limit.py tests/deploy"
)

# A change to the manual only repeats the steps that run the commands of the changed pages.
manual_files=(README.md CHANGELOG.md CONTRIBUTING.md 'docs/*.md' docs/plots docs/pictures mkdocs.yml
    benchmarks/results benchmarks/figures.md tests/README.md)
declare -A pages_of=(
    [manual]="${manual_files[*]}"
    [pythons]=README.md
    [extras]=README.md
    [macos]=README.md
    [lowest]=docs/testing.md
    [newest]=docs/testing.md
    [ssh]=docs/job-farm.md
    [slurm]=docs/hosts.md
    [integrations]=docs/blocking.md
)

passed_steps=.release

# last_release: print the last commit of RELEASES. Fail if this clone lacks it, because every subject would seem unchanged.
last_release() {
    local commit
    commit=$(sed -n '/^RELEASES = (/,/^)/p' tests/test_released_api.py | grep -oE '[0-9a-f]{7,40}' | tail -n 1)
    git rev-parse --verify --quiet "$commit^{commit}" && return
    echo "this clone does not contain the last release, $commit; fetch the whole history" >&2
    return 1
}

# changed_steps: print the steps whose subject has changed since the last release.
changed_steps() {
    local release name paths
    release=$(last_release) || return
    for name in "${by_subject[@]}"; do
        read -r -d '' -a paths <<<"${subject_of[$name]}" || true  # `read` keeps the shell from expanding the patterns
        git diff --quiet "$release" -- "${paths[@]}" || echo "$name"
    done
}

is_committed() {
    local changes
    changes=$(git --no-optional-locks status --porcelain) && [ -z "$changes" ]
}

# content_of STEP: print a hash of the files on which the step's result depends. Fail if there are uncommitted changes.
content_of() {
    local pages
    is_committed || return
    read -r -a pages <<<"${pages_of[$1]:-}"
    {
        git ls-files --stage -- . "${manual_files[@]/#/:!}"
        if [ ${#pages[@]} != 0 ]; then git ls-files --stage -- "${pages[@]}"; fi
    } | git hash-object --stdin
}

has_passed() { [ -f "$passed_steps/$1" ] && [ "$(cat "$passed_steps/$1")" = "$(content_of "$1")" ]; }

# due STEP...: print the steps that have not passed on the current files.
due() {
    local name
    for name in "$@"; do has_passed "$name" || echo "$name"; done
}

# recorded STEP COMMAND...: run the command of a step, and record a success unless the files have changed meanwhile.
recorded() {
    local before
    before=$(content_of "$1") || true
    rm -f "$passed_steps/$1"  # The latest result counts, also if it is a failure or an interruption.
    "${@:2}" || return
    if [ -n "$before" ] && [ "$before" = "$(content_of "$1")" ]; then
        mkdir -p "$passed_steps" && echo "$before" >"$passed_steps/$1"
    else
        echo "The result of $1 is not recorded, because the files are not committed, or have changed during the step."
    fi
}
