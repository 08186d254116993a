option port
option password
option config
configured() { [ -z "$config" ] || sed -n "s/^$1  *//p" "$config" | tail -n 1 | sed "s/^[\"']\(.*\)[\"']\$/\1/"; }
port=${port:-$(configured port)} password=${password:-$(configured requirepass)}
[ -z "$password" ] || export REDISCLI_AUTH="$password"
cli() { redis-cli -h 127.0.0.1 -p "${port:-6379}" "$@"; }
has() { cli INFO "$1" | grep "^$2" >/dev/null; }
must() { answer=$(cli "$@") && [ "$answer" = OK ] || fail "$1: $answer"; }
dir=$(mktemp -d 2>/dev/null || mktemp -d -p /data)
trap 'kill $source 2>/dev/null || :; rm -rf "$dir"' EXIT
dump() {
    has replication role:master || fail "the server is a replica, or does not answer"
    cli --rdb "$dir/dump.rdb" >&2
    cat "$dir/dump.rdb"
}
is_synced() { kill -0 $source || fail "$(tail -n 3 "$dir/log")"; has replication master_link_status:up; }
is_rewritten() { has persistence aof_rewrite_in_progress:0 && has persistence aof_rewrite_scheduled:0; }
# A running server takes a snapshot only from a primary, so a second one serves it.
load() {
    cat >"$dir/dump.rdb"
    await has persistence loading:0
    set -- --bind 127.0.0.1 --port 16397 --dir "$dir" --save '' --repl-diskless-sync-delay 0
    for module in /usr/local/lib/redis/modules/*.so; do [ ! -f "$module" ] || set -- "$@" --loadmodule "$module"; done
    redis-server "$@" --databases "$(cli CONFIG GET databases | tail -n 1)" >"$dir/log" 2>&1 &
    source=$!
    must REPLICAOF NO ONE
    must REPLICAOF 127.0.0.1 16397
    await is_synced
    must REPLICAOF NO ONE
    await is_rewritten
    has persistence aof_last_bgrewrite_status:ok || fail "the server cannot write its append-only file"
    await has persistence rdb_bgsave_in_progress:0
    [ -z "$(cli CONFIG GET save | sed 1d)" ] || must SAVE
}
