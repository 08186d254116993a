# shellcheck shell=bash
# The reference application, on a cluster that root starts in a login shell.
. /mnt/guest/reference.sh
. /mnt/guest/wireguard.sh

start_from_shell
check_reference
check_wireguard
