#!/bin/sh
# Writes the GITEA__SECTION__KEY variables to the settings in a new volume, and runs the command as `git`.
set -e
export GITEA_WORK_DIR=/data/gitea GITEA_CUSTOM=/data/gitea USER=git
if [ ! -e /data/gitea/conf/app.ini ]; then
    mkdir -p /data/gitea/conf /data/git
    env | sed -n 's/_0X2E_/./g; s/^GITEA__\([a-z._]*\)__/[\1]\n/p' >/data/gitea/conf/app.ini
    chown -R git:git /data
fi
exec gosu git "$@"
