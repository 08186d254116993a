# shellcheck shell=bash
# What every scenario can call. A failed command ends the scenario. A failed `check` fails it too,
# but lets the remaining checks run.

failed=0
registry=http://127.0.0.1:9000

explain() {
    local status=$?
    if ((status == 0 && failed == 0)); then return; fi
    set +e
    tail -n 40 ~/*.log
    journalctl --no-pager --lines 60 --unit 'synod*'
    systemd-cgls --no-pager
    timeout 20 synod job nodes
    exit $((status ? status : 1))
}
trap explain EXIT

# check DESCRIPTION COMMAND...
check() {
    local output
    if output=$("${@:2}" 2>&1); then
        echo "ok: $1"
    else
        printf 'not ok: %s\n%s\n' "$1" "$output"
        failed=1
    fi
}

# prints PATTERN COMMAND...: the command succeeds, and its output matches the extended regex.
prints() {
    local output status=0
    output=$("${@:2}" 2>&1) || status=$?
    echo "$output"
    ((status == 0)) && [[ $output =~ $1 ]]
}

# fails COMMAND...
fails() { ! "$@"; }

# eventually COMMAND...: retries for two minutes.
eventually() {
    local output end=$((SECONDS + 120))
    until output=$("$@" 2>&1); do
        if ((SECONDS > end)); then
            printf 'gave up on: %s\n%s\n' "$*" "$output"
            return 1
        fi
        sleep 1
    done
}

get() { curl --silent --show-error --fail-with-body --max-time 120 "$@"; }

# takes_jobs COUNT: that many nodes or workers are ready for tasks.
takes_jobs() { [ "$(synod job nodes | grep -cw ready)" = "$1" ]; }

# Starts a cluster as docs/reference/jobs.md#container-images does.
start_from_shell() {
    check "the shell is in a login session's cgroup v2" \
        prints '^0::/user.slice/.*/session-[^/]*\.scope$' cat /proc/self/cgroup
    synod up --jobs >~/up.log 2>&1 &
    eventually takes_jobs 3
}

# Starts a node and a worker as docs/guides/by-hand.md does.
start_units() {
    synod cluster-file cluster.pem
    install -o synod -m 400 cluster.pem /etc/synod/cluster.pem
    cat >>/etc/synod/synod.toml <<END
listen-client-urls = "https://10.0.0.1:2379,https://127.0.0.1:2379"
advertise-client-urls = "https://10.0.0.1:2379"
listen-peer-urls = "https://10.0.0.1:2380"
listen-s3-urls = "https://10.0.0.1:9000"
initial-cluster = "n1=https://10.0.0.1:2380"
END
    systemctl enable --now synod
    export SYNOD_CLUSTER_FILE=/etc/synod/cluster.pem
    synod user add proxy --no-password
    synod certificate proxy
    export AWS_CA_BUNDLE=$PWD/ca.pem CURL_CA_BUNDLE=$PWD/ca.pem
    echo "SYNOD_JOIN=$(synod join-token create)" >>/etc/synod/worker.env
    systemctl enable --now synod-container-worker
    eventually takes_jobs 1
    registry=https://10.0.0.1:9000
}

# push_blob REPOSITORY FILE MEDIA_TYPE: prints the blob's descriptor.
push_blob() {
    local digest
    digest=sha256:$(sha256sum <"$2" | cut -d' ' -f1)
    get --user "$login" --max-time 900 --request POST --upload-file "$2" \
        "$registry/v2/$1/blobs/uploads/?digest=$digest" >&2 || return
    echo "{\"mediaType\": \"$3\", \"digest\": \"$digest\", \"size\": $(stat -Lc %s "$2")}"
}

# push REPOSITORY:TAG CONFIG LAYER: stores an image whose one layer is a `.tar` or `.tar.gz`.
push() {
    local type=application/vnd.oci.image name=${1%:*} login config layer
    login=$(synod object key | sed -E 's/.*_ID=(\S+) .*_KEY=(\S+).*/\1:\2/')
    eventually get --user "$login" "$registry/v2/"
    config=$(push_blob "$name" "$2" $type.config.v1+json)
    layer=$(push_blob "$name" "$3" "$type.layer.v1.tar$([[ $3 != *.gz ]] || echo +gzip)")
    get --user "$login" --request PUT --header "Content-Type: $type.manifest.v1+json" --data \
        "{\"schemaVersion\": 2, \"config\": $config, \"layers\": [$layer]}" \
        "$registry/v2/$name/manifests/${1##*:}"
}
