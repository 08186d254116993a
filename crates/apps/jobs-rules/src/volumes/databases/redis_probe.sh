cat /proc/[0-9]*/comm 2>/dev/null | grep -Eq '^(redis|valkey|keydb)-server' || exit 1
IFS= read -r dir
files=$(ls -A "$dir") || exit 1
! printf %s "$files" | grep -qv '\.rdb$' && echo yes
