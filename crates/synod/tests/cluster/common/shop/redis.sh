# Runs Redis with its queue on disk. $0 is the directory of the unpacked Debian packages.
for package in liblzf1 libjemalloc2 libatomic1; do
    export LD_LIBRARY_PATH="$0/$package/usr/lib/$(uname -m)-linux-gnu${LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}"
done
# Debian's redis-server is a link to this program, which behaves according to its name.
ln -s "$0/redis-tools/usr/bin/redis-check-rdb" redis-server
exec ./redis-server --bind 127.0.0.1 --port "$PORT" --dir "$SYNOD_VOLUME_QUEUE" --save '' \
    --appendonly yes --appendfsync always
