needs "$client"
ask() { sql --connect-timeout=3 --init-command='SET SESSION TRANSACTION READ ONLY' "$@" </dev/null; }
is_running="command IN ('Query', 'Execute')"
is_waiting="state LIKE 'Waiting for%lock' OR state LIKE 'Waiting for table flush' OR state = 'User lock'"
# An earlier survey's request for a plan waits as long as the statement does.
is_survey="COALESCE(info, '') REGEXP '^(EXPLAIN FORMAT=TRADITIONAL FOR CONNECTION|SHOW EXPLAIN FOR) [0-9]+\$'"
sessions() {
    ask -e "SELECT 'session', id, CASE WHEN $is_waiting THEN 'waiting' WHEN $is_running THEN 'running' ELSE 'idle' END,
        1000 * $1 AS age, 1000 * time, COALESCE(CHAR_LENGTH(info) > 400, 0), COALESCE(NULLIF(HEX(LEFT(info, 400)), ''), '-')
        FROM information_schema.processlist $2 WHERE id <> CONNECTION_ID() AND NOT ($is_survey) AND ($is_running $3) ORDER BY age DESC LIMIT 100;
        SELECT 'connections', COUNT(*), @@max_connections FROM information_schema.processlist" 2>&1
}
# Only root may see the transactions.
if ! rows=$(if [ "$user" = root ]; then
    sessions 'COALESCE(TIMESTAMPDIFF(SECOND, trx_started, NOW()), time)' \
        'LEFT JOIN information_schema.innodb_trx ON trx_mysql_thread_id = id' 'OR trx_id IS NOT NULL'
else sessions time; fi); then
    case $rows in
    *'Too many connections'*) echo refused && exit ;;
    *) fail "$rows" ;;
    esac
fi
printf '%s\n' "$rows"
[ "$user" = root ] || exit 0
# The first table is MySQL 8's, and the second that of MariaDB and of MySQL 5.
waits() {
    ask -e "SELECT DISTINCT 'wait', w.trx_mysql_thread_id, h.trx_mysql_thread_id FROM $1 JOIN information_schema.innodb_trx w ON w.trx_id = requesting_$2
        JOIN information_schema.innodb_trx h ON h.trx_id = blocking_$2 LIMIT 1000" 2>/dev/null
}
waits performance_schema.data_lock_waits engine_transaction_id || waits information_schema.innodb_lock_waits trx_id || :
# These show the plan that a statement is following, and run nothing.
for id in $(printf '%s\n' "$rows" | awk '$1 == "session" && $3 == "running" && $5 >= 1000 { print $2 }' | head -n 2); do
    { ask --column-names -E -e "EXPLAIN FORMAT=TRADITIONAL FOR CONNECTION $id" || ask --column-names -E -e "SHOW EXPLAIN FOR $id"; } 2>/dev/null |
        awk '$1 == "table:" { table = $2 } $1 == "type:" { type = $2 }
            $1 == "rows:" && type == "ALL" && table ~ /^[A-Za-z0-9_]+$/ { print "plan", table, $2 }'
done
