# shellcheck shell=bash
# The reference application of crates/synod/tests/reference.

check_reference() {
    local image name config layer site=127.0.0.1:8000
    for image in /mnt/reference/images/*; do
        read -r name config layer < <(
            jq -r '.[0] | [.RepoTags[0], .Config, .Layers[]] | @tsv' "$image/manifest.json"
        )
        push "$name" "$image/$config" "$image/$layer"
        echo "pushed $name"
    done
    # No order is placed, so nothing calls the provider.
    HTTP_PORT=${site#*:} PROVIDER_URL=http://provider.invalid \
        synod deploy /mnt/reference/compose.yaml
    check "nginx serves Django's page, with a count from PostgreSQL" \
        prints '<h1>Shop</h1>.* 0 orders' get $site
    check "an upload is stored" prints '^note.txt$' get --data kept $site/uploads/note.txt
    check "the upload is served" prints '^kept$' get $site/uploads/note.txt
}
