echo 'name = "n1"' >/etc/synod/synod.toml
