# shellcheck shell=bash
# Another user than root runs `synod up --jobs`, and tries to deploy containers.
. /mnt/guest/container.sh

useradd --create-home ann
systemd-run --uid ann --property PAMName=login --working-directory ~ann synod up --jobs
eventually takes_jobs 3
push_web
echo 'services: {web: {image: "web:1", pull_policy: never}}' >compose.yaml
needs_root='(needs?|requires?|as) root|root is needed'
check "deploying an image says that root is needed" \
    prints "$needs_root" fails synod deploy plain --image web:1
check "deploying a Compose file says that root is needed" \
    prints "$needs_root" fails synod deploy compose.yaml
