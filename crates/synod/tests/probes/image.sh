#!/bin/bash
# image.sh BUSYBOX DIR: builds `probes:1` from a static BusyBox and this machine's JDK. DIR gets
# `config.json` and `layer.tar`, and both as `image.tar`, in the format of `docker save`.
set -euo pipefail
busybox=$1 root=$2/root
mkdir -p "$root"/{bin,etc,lib,sbin,tmp,www/cgi-bin}
install "$(dirname "$0")/probe.sh" "$root/bin/probe"
cp "$busybox" "$root/bin/busybox"
for applet in $("$busybox" --list | grep -vx busybox); do ln -s busybox "$root/bin/$applet"; done
printf '%s\n' root:x:0:0::/root:/bin/sh app:x:1000:1000::/home/app:/bin/sh >"$root/etc/passwd"
printf '%s\n' root:x:0: staff:x:50:app app:x:1000: >"$root/etc/group"
ln -s /dev/shm/answers "$root/www/answers"
printf '#!/bin/sh\necho; echo "client: $REMOTE_ADDR"\n' >"$root/www/cgi-bin/client"
chmod +x "$root/www/cgi-bin/client"

jlink --add-modules java.base --no-header-files --no-man-pages --strip-debug --output "$root/jvm"
ldd "$root"/jvm/{bin/java,lib/server/libjvm.so} | grep -oE '\s/\S+' | sort -u | while read -r library; do
    [[ $library == "$root"/* ]] || install -D "$library" "$root$library"
done

cd "$2"
chmod -R a+rX root
chmod 1777 root/tmp
tar --create --numeric-owner --file layer.tar --directory root .
rm -r root
cat >config.json <<END
{"os": "linux", "architecture": "$(dpkg --print-architecture)",
 "config": {"Env": ["PATH=/bin"], "Cmd": ["probe"]},
 "rootfs": {"type": "layers", "diff_ids": ["sha256:$(sha256sum <layer.tar | cut -d' ' -f1)"]}}
END
echo '[{"Config": "config.json", "RepoTags": ["probes:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar --create --file image.tar manifest.json config.json layer.tar
