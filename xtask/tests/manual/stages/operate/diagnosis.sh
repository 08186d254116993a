up --nodes 1 --data-dir cluster
mkdir -p ~/var/lib
ln -s ~/cluster/n1 /var/lib/synod
eventually synod explain --data-dir /var/lib/synod
## varies: synod explain
## not run, hours: --at
