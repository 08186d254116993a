# shellcheck shell=bash
# Containers, their checks and their commands have Synod's AppArmor profile, and none of the machine's.
. /mnt/guest/container.sh

# Like Ubuntu's profile for tcpdump, this one would attach to a container's program of that path.
echo 'profile machine /bin/busybox {}' | apparmor_parser --replace
modprobe algif_hash
start_from_shell
mkdir -p web/bin
cp /mnt/sockets32 web/bin
push_web

cat >compose.yaml <<'END'
name: small
services:
  web:
    image: web:1
    pull_policy: never
    command: [httpd, -f, -h, /www, -p, "80"]
    ports: ["8000:80"]
    security_opt: ["no-new-privileges:true"]
    stop_grace_period: 1s
    healthcheck:
      test: [CMD, sh, -c, "cat /proc/self/attr/current >/www/check"]
      interval: 5s
END
synod deploy compose.yaml
inside() { synod job exec small-web -- "$@"; }
confined='^synod-default \(enforce\)$'

check "the container has the profile" \
    prints "$confined" cat "/proc/$(pgrep --oldest --full '^httpd .* -p 80$')/attr/current"
check "so has its health check" prints "$confined" get 127.0.0.1:8000/check
check "which the checker has started" eventually pgrep -x job-checker
check "so has a command" prints "$confined" inside cat /proc/self/attr/current
check "its programs can signal each other" inside sh -c 'cat /dev/zero >/dev/null & kill $!'
check "a 32-bit program gets the kernel's ciphers on the machine" prints 'alg +granted' /mnt/sockets32
check "in the container, it gets only the other sockets" \
    prints 'inet granted.unix granted.alg +refused' inside sockets32
check "nothing else was denied" fails sh -c 'dmesg | grep apparmor=.DENIED'

echo -n synod-default >/sys/kernel/security/apparmor/.remove
check "a profile that was unloaded is loaded again" \
    prints 'synod-default' synod job run --image web:1 --command cat /proc/self/attr/current
