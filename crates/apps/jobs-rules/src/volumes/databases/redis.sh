option port
option password
option config
configured() { [ -z "$config" ] || sed -n "s/^$1  *//p" "$config" | tail -n 1 | sed "s/^[\"']\(.*\)[\"']\$/\1/"; }
port=${port:-$(configured port)} password=${password:-$(configured requirepass)}
program() { command -v "valkey-$1" || command -v "keydb-$1" || echo "redis-$1"; }
cli() { "$(program cli)" -h 127.0.0.1 -p "${port:-6379}" "$@"; }
if [ -z "$password" ] && cli PING 2>&1 | grep -q NOAUTH; then password=$(setting VALKEY_PASSWORD "$(setting REDIS_PASSWORD)"); fi
[ -z "$password" ] || export REDISCLI_AUTH="$password"
get() { cli CONFIG GET "$1" | sed 1d; }
has() { cli INFO "$1" | grep "^$2" >/dev/null; }
must() { answer=$(cli "$@") && [ "$answer" = OK ] || fail "$1: $answer"; }
make_dir() {
    dir=$(mktemp -d 2>/dev/null || mktemp -d -p /data)
    trap 'kill $source 2>/dev/null || :; rm -rf "$dir"' EXIT
}
is_alive() { kill -0 $source || fail "$(tail -n 3 "$dir/log")"; }
is_serving() { is_alive; grep -qsi 'ready to accept' "$dir/log"; }
is_synced() {
    is_alive
    has replication master_sync_in_progress:1 || idle=$((idle + 1))
    [ "${idle:-0}" -lt 150 ] || fail "the server does not take the dump: its log has the reason"
    has replication master_link_status:up
}
escaped() { printf '"%s"' "$(printf %s "$1" | sed 's/[\\"]/\\&/g')"; }
is_rewritten() { has persistence aof_rewrite_in_progress:0 && has persistence aof_rewrite_scheduled:0; }
# A running server takes a snapshot only from a primary, so a second one serves it.
load() {
    make_dir
    cat >"$dir/dump.rdb"
    await has persistence loading:0
    set -- --bind 127.0.0.1 --port 16397 --dir "$dir" --save '' --repl-diskless-sync-delay 0
    modules=$(cli MODULE LIST | grep '\.so$' || echo /usr/local/lib/redis/modules/*.so)
    for module in $modules; do [ ! -f "$module" ] || set -- "$@" --loadmodule "$module"; done
    # The server logs in with these, and gives up on a primary that does not expect them.
    user=$(get masteruser) secret=$(get masterauth)
    {
        [ -z "$secret" ] || printf 'requirepass %s\n' "$(escaped "$secret")"
        [ "${user:-default}" = default ] || printf 'user %s on nopass +@all\n' "$(escaped "$user")"
    } >"$dir/source.conf"
    "$(program server)" "$dir/source.conf" "$@" --databases "$(get databases)" >"$dir/log" 2>&1 &
    source=$!
    await is_serving
    must REPLICAOF NO ONE
    must REPLICAOF 127.0.0.1 16397
    await is_synced
    must REPLICAOF NO ONE
    await is_rewritten
    has persistence aof_last_bgrewrite_status:ok || fail "the server cannot write its append-only file"
    await has persistence rdb_bgsave_in_progress:0
    [ -z "$(get save)" ] || must SAVE
}
answers() { cli PING 2>&1 | grep -Eq 'PONG|NOAUTH|NOPERM|MASTERDOWN|reset by peer|closed the connection'; }
# The server verifies its files while it loads them, and exits if they are damaged.
check() {
    needs "$(program cli)"
    [ "$port" != 0 ] || skip "the server has no plain port"
    await answers
    has persistence loading: || skip "the server refuses the login"
    await has persistence loading:0
}
census() {
    check
    cli INFO keyspace | sed -n 's/,.*//p'
}
