for name in $(grep -Els '^(redis|valkey|keydb)-server' /proc/[0-9]*/comm); do
    tr '\0' ' ' <"${name%comm}cmdline" | grep -Eq ' (--sentinel |\[sentinel\])' || { echo yes; exit; }
done
exit 77
