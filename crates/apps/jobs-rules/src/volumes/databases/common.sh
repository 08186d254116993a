set -e
# With a trap, the shell waits for its command before it ends. An orphan would go to the container's first
# process, and PostgreSQL takes the death of any child for a crash.
trap 'exit 1' HUP
fail() { echo "$1" >&2; exit 1; }
setting() {
    eval "value=\$$1 file=\$$1_FILE"
    if [ -n "$file" ]; then cat "$file"; else printf %s "${value:-$2}"; fi
}
option() { IFS= read -r word; eval "$1=$word"; }
await() {
    for _ in $(seq 3000); do "$@" </dev/null && return; sleep 0.2; done
    echo "gave up waiting for: $*" >&2
    exit 75
}
# The variables that the service's own script sets.
IFS= read -r assignments
eval "$assignments"
# Ends a check that cannot be made.
skip() { echo "$1" >&2; exit 77; }
needs() { command -v "$1" >/dev/null || skip "the image has no $1"; }
