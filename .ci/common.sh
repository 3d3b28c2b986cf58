# What .ci/run and .ci/release share. Sourcing this file moves the shell into a temporary copy of the checkout.

scratch=$(mktemp -d)
declare -A jobs
# A failure ends the script at once. Each job has a process group of its own.
end_jobs() {
    for job in "${jobs[@]}"; do kill -- "-$job" 2>/dev/null || true; done
    wait
}
trap 'end_jobs; rm -rf "$scratch"' EXIT

# Work in a copy, so that the checkout keeps its own environments and can be edited meanwhile.
checkout=$scratch/checkout
mkdir "$checkout"
tar -C "$(dirname "${BASH_SOURCE[0]}")/.." --exclude='./.venv*' --exclude=__pycache__ -c . |
    tar -C "$checkout" --no-same-owner -x
cd "$checkout"
python=python$(<.python-version)

# The tests' packages, mypy's results and the journeys' reference models are kept between runs. Each is looked up by
# the contents of the files that it depends on.
export TEST_CACHE=${XDG_CACHE_HOME:-$HOME/.cache}/geo-diloco-ci
mkdir -p "$TEST_CACHE"
find "$TEST_CACHE" -mindepth 1 -maxdepth 1 -mtime +14 -exec rm -rf {} +

# The parts that have passed are noted by commit. A checkout with other changes has no such folder.
commit=$(git rev-parse --short=12 HEAD)
passed=$TEST_CACHE/passed-$commit
[ -z "$(git status --porcelain)" ] || passed=$scratch/passed
mkdir -p "$passed"

step() { echo "== $1 (at $SECONDS s)"; }

# Run a function beside the steps that follow. `finish` prints its output, and fails if it has failed.
begin() {
    set -m
    "$@" </dev/null >"$scratch/$1.log" 2>&1 &
    set +m
    jobs[$1]=$!
}
finish() {
    local status=0
    wait "${jobs[$1]}" || status=$?
    unset "jobs[$1]"
    step "$1 ended"
    cat "$scratch/$1.log"
    return "$status"
}

# Run a command with the processor time that the others leave. Linux shares that time among sessions first.
# A signal to the job's process group does not reach a new session, so the command ends with its parent.
when_idle() {
    setsid --wait setpriv --pdeathsig TERM nice -n 19 \
        sh -c '{ echo 19 >/proc/self/autogroup; } 2>/dev/null; exec "$@"' sh "$@"
}

tools() {
    .ci/tools "$scratch/tools"
}

# This has none of the tests' packages.
ordinary_install() {
    "$python" -m venv "$scratch/venv"
    "$scratch/venv/bin/pip" install --quiet --no-compile -c constraints.txt .
}

# The copy has the packages' bytecode. Scripts begin with the path of their interpreter, which differs in each run.
packages=$TEST_CACHE/packages-$(cat .python-version constraints.txt pyproject.toml | sha256sum | cut -c -16)
link_or_copy() { cp --archive --link "$@" 2>/dev/null || cp --archive --remove-destination "$@"; }
restore_packages() {
    touch "$packages"
    link_or_copy "$packages/.venv-test" .
    rm .venv-test/pyvenv.cfg
    find .venv-test/bin -type l -delete # the links to the interpreter
    "$python" -m venv --without-pip .venv-test
    find .venv-test -name '*-pytest-*.pyc' -delete # unlike Python, pytest does not correct the paths in its bytecode
    grep -rlI '^#!.*/\.venv-test/' .venv-test/bin | xargs sed -i "1s|^#!.*/\.venv-test/|#!$PWD/.venv-test/|"
}
# Call it once tests have compiled the packages.
keep_packages() {
    local draft
    [ ! -d "$packages" ] || return 0
    rm -rf "$TEST_CACHE"/packages-*
    draft=$(mktemp -d -p "$TEST_CACHE")
    link_or_copy .venv-test "$draft"
    mv --no-target-directory "$draft" "$packages"
}

# pip uses one core, so the installs run side by side.
install_for_tests() {
    step "installs"
    begin tools
    if [ -d "$packages" ]; then
        restore_packages
    else
        "$python" -m venv .venv-test
    fi
    .venv-test/bin/pip install --quiet --no-compile -c constraints.txt -e '.[test]'
    finish tools
    . "$scratch/tools/env"
}

# A worker of mypy must start within 3 s, which a busy host can miss.
types() {
    for system in "$@"; do
        .venv-test/bin/mypy --num-workers 0 --platform "$system" --cache-dir "$TEST_CACHE/mypy-$system"
    done
}

# The peers flush every commit to the disk. No test can observe that, and the default suite and the demo do it.
slow_tests() {
    eatmydata .venv-test/bin/python -m pytest -n 3 -m "$@"
}

device_tests() {
    eatmydata .venv-test/bin/python -m pytest -p tests.support.simulated_device -m "device and $1"
}

# These have their own clock, so a busy host only delays them.
simulations() {
    when_idle .venv-test/bin/python -m pytest -m "$1" tests/sim -n 2 --timeout 3600
}

protocol_seeds() {
    when_idle .venv-test/bin/python -m benchmarks.protocol --seeds "$1" --seconds 60 --jobs 1 >"$scratch/seeds" ||
        { cat "$scratch/seeds"; return 1; }
    tail -n 13 "$scratch/seeds"
}

unset PYTHONDONTWRITEBYTECODE
# pytest would otherwise stop to delete the temporary folders of earlier runs, which takes minutes on some disks.
export PYTEST_ADDOPTS="--quiet --strict-skips --instafail --durations=15 -o tmp_path_retention_count=12"
