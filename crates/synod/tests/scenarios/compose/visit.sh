#!/bin/sh
# A CGI script that counts a visit in PostgreSQL and in Redis. It speaks their protocols itself, so
# that its image needs only BusyBox.
query="create table if not exists visits (); insert into visits default values;
select 'rows=' || count(*) || ';' from visits"
length=$(printf '\\%03o' $((${#query} + 5)))
startup='\000\000\000\027\000\003\000\000user\000postgres\000\000'
rows=$(printf "${startup}Q\\000\\000\\000$length%s\\000X\\000\\000\\000\\004" "$query" |
    timeout 5 nc db 5432 | strings | grep -o 'rows=[0-9]*')
hits=$(printf 'INCR hits\r\nQUIT\r\n' | timeout 5 nc cache 6379 | tr -cd 0-9)
printf 'Content-Type: text/plain\r\n\r\n%s %s hits=%s' "$GREETING" "$rows" "$hits"
