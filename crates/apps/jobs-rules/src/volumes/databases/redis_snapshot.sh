field() { printf '%s\n' "$state" | sed -n "s/^$1://p"; }
is_idle() {
    state=$(cli INFO persistence 2>&1 | tr -d '\r')
    [ -n "$(field loading)" ] || fail "INFO: $state"
    [ "$(field loading)$(field rdb_bgsave_in_progress)" = 00 ]
}
# A snapshot that is already being written may lack writes.
begin_snapshot() {
    began=$(date +%s)
    answer=$(cli BGSAVE 2>&1)
    case $answer in
    *'saving started'*) ;;
    *'in progress'* | *'child process'* | LOADING*) return 1 ;;
    *) fail "BGSAVE: $answer (the server's log may have the reason)" ;;
    esac
}
snapshot() {
    await begin_snapshot
    await is_idle
    # A snapshot that the server has cancelled leaves the status as it was.
    [ "$(field rdb_last_bgsave_status)" = ok ] && [ "$(field rdb_last_save_time)" -ge "$began" ] ||
        fail "BGSAVE has failed in $(get dir), where $(df -Pk "$(get dir)" | awk 'END { print $4 }') KiB are free: the server's log has the reason"
}
