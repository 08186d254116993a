#!/bin/bash
# Started by systemd after the boot. The guest powers off when this script ends.
exec </dev/null >/dev/ttyS1 2>&1

echo "Debian $(cat /etc/debian_version), Linux $(uname -r)"
# After a reboot, the units have to wait for the address.
if [ -e /usr/bin/synod ]; then sleep 10; fi
# A machine has an address and a default route. This interface drops every packet.
ip link add lan type dummy &&
    ip address add 10.0.0.1/24 dev lan &&
    ip link set lan up &&
    ip route add default dev lan &&
    { [ -e /usr/bin/synod ] || dpkg -i /mnt/synod.deb >/dev/null; } &&
    # PAM gives this shell a session scope, as it does after a login.
    runuser --login root --command 'bash -euo pipefail -c ". /mnt/guest/lib.sh; . /mnt/scenario.sh"'
status=$?
echo "scenario exited with $status"
# Changing the port's settings waits until its output has been sent.
stty -F /dev/ttyS1 -echo
