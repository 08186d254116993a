#!/bin/sh
# Installs Synod's client, or the whole program, from a release (docs/start/install.md#the-client).
# Only the last line runs anything, so a script that is cut off does nothing.
set -eu

# `cargo xtask release` fills in the release's own URL.
published=''

usage() {
    echo "usage: install.sh [--from DIR|URL] [--to DIR] [--whole]
  --from   the directory or URL that has the release's SHA256SUMS${published:+ [default: $published]}
  --to     where to put synod [default: ~/.local/bin, or /usr/local/bin for root]
  --whole  install the whole program, with the servers (Linux only)"
}

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

has() {
    command -v "$1" >/dev/null
}

fetch() {
    case $from in
    https://*) set -- "$1" --location --proto '=https' ;;
    http://*)
        echo "$from" | grep -Eq '^http://(127\.0\.0\.1|localhost)(:[0-9]+)?(/|$)' ||
            fail "use https://, because others could change the files on their way"
        ;;
    *)
        cp "$from/$1" "$work/$1" || fail "cannot read $from/$1"
        return
        ;;
    esac
    has curl || fail "install curl, or download the files and pass their directory with --from"
    wanted=$1
    shift
    curl --fail --silent --show-error --connect-timeout 30 --speed-time 60 "$@" \
        --output "$work/$wanted" "$from/$wanted" || fail "cannot download $from/$wanted"
}

choose_file() {
    case $(uname -m) in
    x86_64) arch=amd64 ;;
    aarch64 | arm64) arch=arm64 ;;
    *) fail "releases are only for amd64 and arm64, not for $(uname -m)" ;;
    esac
    case $(uname -s)-$kind in
    Linux-*) file=$kind-linux-$arch ;;
    Darwin-synod-client) file=$kind-macos-$arch ;;
    Darwin-*) fail "the servers run only on Linux: leave --whole out" ;;
    *) fail "releases are only for Linux and macOS; on Windows, run this script in WSL" ;;
    esac
}

fetch_checked() {
    fetch SHA256SUMS
    expected=$(awk -v file="$file" '$2 == file { print $1 }' "$work/SHA256SUMS")
    [ -n "$expected" ] || fail "$from/SHA256SUMS does not list $file"
    fetch "$file"
    if has sha256sum; then
        found=$(sha256sum <"$work/$file")
    elif has shasum; then
        found=$(shasum -a 256 <"$work/$file")
    else
        fail "install sha256sum or shasum, which checks the download"
    fi
    [ "${found%% *}" = "$expected" ] || fail "$file has the checksum ${found%% *}, but SHA256SUMS says $expected"
}

install_synod() {
    from=$published to='' kind=synod-client
    while [ $# -gt 0 ]; do
        case $1 in
        --from | --to)
            [ -n "${2:-}" ] || fail "$1 needs a value"
            if [ "$1" = --from ]; then from=${2%/}; else to=$2; fi
            shift
            ;;
        --whole) kind=synod ;;
        -h | --help) usage && return ;;
        *) usage >&2 && fail "unknown option $1" ;;
        esac
        shift
    done
    [ -n "$from" ] || fail "pass --from with the release's directory or URL"
    if [ -z "$to" ]; then
        if [ "$(id -u)" = 0 ]; then to=/usr/local/bin; else to=$HOME/.local/bin; fi
    fi
    choose_file
    [ ! -d "$to/synod" ] || fail "$to/synod is a directory"
    if [ $kind = synod-client ] && old=$("$to/synod" version 2>/dev/null) && [ "${old%(client)}" = "$old" ]; then
        fail "$to/synod is the whole program, which services may need: pass --whole, or another --to"
    fi
    # On the destination's file system, so that the program is replaced whole or not at all.
    work=$(mkdir -p "$to" && mktemp -d "$to/.synod-install.XXXXXX") || fail "cannot write to $to: pass --to"
    trap 'rm -rf "$work"' EXIT
    trap 'exit 1' HUP INT TERM
    fetch_checked
    chmod 755 "$work/$file"
    version=$("$work/$file" version) || fail "$file does not start on this computer"
    mv -f "$work/$file" "$to/synod"
    echo "Installed $version as $to/synod."
    [ "$(command -v synod)" = "$to/synod" ] || echo "To run it as \`synod\`, put $to at the front of your PATH."
}

{ install_synod "$@"; }
