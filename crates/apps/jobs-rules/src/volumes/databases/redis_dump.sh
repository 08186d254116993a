# A server without snapshots would load this one at its next start, so it gets its earlier file back.
print_snapshot() {
    file=$(get dir)/$(get dbfilename)
    if [ -n "$(get save)" ]; then
        snapshot
    elif [ -e "$file" ]; then
        ln -f "$file" "$file.synod"
        trap 'mv -f "$file.synod" "$file"; rm -rf "$file.synod" "$dir"' EXIT
        snapshot
    else
        trap 'rm -rf "$file" "$dir"' EXIT
        snapshot
    fi
    cat "$file"
}
dump() {
    if ! has replication role:master; then
        ! has replication role: || skip "a load would detach the replica from its master"
        ! grep -qs '\[sentinel\]' /proc/[0-9]*/cmdline || skip "a Sentinel has no data"
        fail "the server does not answer, or refuses the login"
    fi
    # The files are better than a dump that cannot be loaded.
    [ -n "$(cli COMMAND INFO replicaof)" ] && [ -n "$(get databases)" ] || fail "a load needs the commands REPLICAOF and CONFIG"
    [ "$(get cluster-enabled)" != yes ] && [ "$(get tls-replication)" != yes ] || fail "a load needs replication without TLS or a cluster"
    make_dir
    if cli --rdb "$dir/dump.rdb" >"$dir/log" 2>&1; then
        cat "$dir/dump.rdb"
        return
    fi
    # Valkey sends its client an older format, which cannot hold a hash whose fields expire.
    echo "the server has sent no snapshot: $(tail -n 1 "$dir/log")" >&2
    rm -f "$dir/dump.rdb"
    print_snapshot
}
dump
