# shellcheck shell=bash
# The reference application, under the package's units.
. /mnt/guest/reference.sh

start_units
check_reference
