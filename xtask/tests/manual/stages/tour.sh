# The page must work in a reader's shell, so this stage starts nothing and waits for nothing.
test "$(id -u)" != 0
unset -f curl
unset SYNOD_ENDPOINTS AWS_ENDPOINT_URL PYTHONPATH
set +o pipefail
export TMPDIR=$HOME
## after: old=$(leader $p)
# Each cell has committed its write, under another leader.
test "$(grep -c '^revision' ~/.screen)" = 3
test "$(grep -cP '(n\d) led, now (?!\1)n\d leads' ~/.screen)" = 3
## exact: await hello
## exact: --serializable
## exact: accounts$
## exact: print sum
## exact: s3 books
## exact: synod service list db
## varies: b' twelve
## after: b' twelve 8041
# The cycle can begin anywhere.
[[ $out == *'b a a a b a a a b'* ]]
## after: b' twelve 8042
[[ $out =~ ^[ab](\ [ab]){11}$ && $out == *'a b'* ]]
## exact: cat counts/
## after: await shop durations
test "$(xargs <<<"$out")" = 'VALUE SERVICE 900 shop 880 checkout 850 bank'
## after: await shop durations
test "$(xargs <<<"$out")" = 'VALUE SERVICE 900 shop 880 checkout'
## exact: query words_counted
## after: up == 0
grep -q ':32390.* 0$' <<<"$out"
## after: synod explain
# The verdict has two more words if the node happened to lead.
echo "${out//n3, which led,/n3}"
## after: rm -r
eventually '! pgrep -u "$(id -u)" "synod|python|sleep"'
