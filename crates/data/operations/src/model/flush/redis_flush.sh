# The rest of the input has the paths of the volumes that are copied.
is_copied() {
    while IFS= read -r path; do
        real=$(cd "$path" 2>/dev/null && pwd -P) || real=${path%/}
        case $1/ in "$real"/*) return ;; esac
    done
    return 1
}
# What a replica has loaded straight from its master does not count as a change.
is_unchanged() {
    [ "$(field rdb_changes_since_last_save)" = 0 ] && [ -f "$data/$(get dbfilename)" ] &&
        ! get repl-diskless-load | grep -Eq 'swapdb|empty|flush'
}
is_idle || :
if [ "$(field aof_enabled)" = 1 ]; then
    [ "$(field aof_last_write_status)" = ok ] || fail "the server cannot write its append-only file"
else
    data=$(get dir)
    [ -n "$data" ] || fail "the server refuses CONFIG GET, which tells whether it keeps snapshots"
    is_copied "$data" || skip "the snapshots are not in these volumes"
    # The server would load the file at its next start, however old it is by then.
    [ -n "$(get save)" ] || skip "snapshots are turned off"
    is_unchanged || snapshot
fi
echo yes
