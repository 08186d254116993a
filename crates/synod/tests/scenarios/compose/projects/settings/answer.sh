#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n'
exec 2>&1
echo "$(hostname) $(tr '\0' ' ' < /proc/1/cmdline) in $(readlink /proc/1/cwd)"
grep -E 'CapEff|NoNewPrivs|Seccomp:' /proc/self/status
id -G | tr ' ' '\n' | sort -u | xargs
echo "$(ulimit -Sn) $(ulimit -Hn) $(cat /proc/sys/net/core/somaxconn)"
grep printer /etc/hosts | xargs
unshare -U true
touch /file /www/cgi-bin/answer /scratch/file /seed/new /usr/share/defaults/new
for dir in /scratch /dev/shm; do df -k $dir | awk 'NR == 2 { print $2 }'; done
find /seed /usr/share/defaults /usr/share/other -type f | sort
stat -c '%Y' /usr/share/defaults/passwd
cat /greeting
