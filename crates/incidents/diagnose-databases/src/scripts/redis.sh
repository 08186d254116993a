needs "$(program cli)"
info=$(cli INFO 2>&1 </dev/null | tr -d '\r')
case $info in
*'# Server'*) ;;
*BUSY*) echo busy && exit ;;
*'max number of clients'*) echo refused && exit ;;
*) fail "INFO: $info" ;;
esac
field() { printf '%s\n' "$info" | sed -n "s/^$1://p"; }
echo connections "$(field connected_clients)" "$(field maxclients)"
# A cache at its limit is healthy.
[ "$(field maxmemory_policy)" != noeviction ] || echo memory "$(field used_memory)" "$(field maxmemory)"
if [ "$(field rdb_last_bgsave_status)" = err ] && [ -n "$(get save)" ] && [ "$(get stop-writes-on-bgsave-error)" = yes ]; then
    echo snapshot_fails
fi
# In this format, arguments are quoted and escaped, so none looks like a field. None of them is printed.
cli --no-raw SLOWLOG GET 128 | awk '$1 == "2)" && $2 == "(integer)" { at = $3 } $1 == "3)" && $2 == "(integer)" { took = $3 }
    $1 == "4)" && $2 == "1)" && $3 ~ /^"[A-Za-z._]+"$/ && tolower($3) != "\"scan\"" { gsub(/"/, "", $3); print "slow", at, took, $3 }'
# One step of a scan covers a small database. In a large one, only the queues of common libraries are certain.
for db in $(printf '%s\n' "$info" | sed -n 's/^db\([0-9]*\):.*/\1/p' | head -n 4); do
    found=$(cli -n "$db" --no-raw SCAN 0 COUNT 2000 TYPE list | sed -n '2,$s/^[ 0-9)]*"\([A-Za-z0-9_:.{}-]\{1,100\}\)"$/\1/p' | head -n 50)
    keys=$(printf '%s\n' celery queue:default queues:default rq:queue:default resque:queue:default $found | sort -u)
    printf 'LLEN %s\n' $keys | cli -n "$db" --no-raw | keys=$keys awk -v db="$db" 'BEGIN { split(ENVIRON["keys"], key, "\n") }
        $1 == "(integer)" || $1 == "(error)" { count++ } $1 == "(integer)" && $2 > 0 { print "list", db, key[count], $2 }'
done
