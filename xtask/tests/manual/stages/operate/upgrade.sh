up --nodes 1
## not run, systemd: dpkg
## not run, systemd: systemctl
