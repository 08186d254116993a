# Runs the script on stdin, and fails if any of its commands does.
script=$(cat) && [ -n "$script" ] || exit 1
for shell in sh bash; do
    if $shell -o pipefail -c : 2>/dev/null; then exec $shell -e -o pipefail -c "$script" >&2; fi
done
exec sh -ec "$script" >&2
