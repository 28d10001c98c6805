#!/bin/sh
# Imports stand-ins for the images that the manual names. They have this machine's nginx and curl.
set -eu
umask 022
root=$(mktemp -d "$HOME/ovt-image.XXXXXX")
trap 'rm -r "$root"' EXIT
chmod 755 "$root"
cd "$root"
mkdir -p bin etc/nginx run tmp var/lib/nginx var/log/nginx www
for name in busybox curl nginx; do
    cp -L "$(command -v $name)" bin/
done
ldd bin/* 2>/dev/null | grep -oP '\s\K/\S+' | sort -u | xargs cp -L --parents -t .
ln -s busybox bin/sh
echo hello >www/index.html
echo 'hosts: files dns' >etc/nsswitch.conf
printf 'root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:\n' >etc/passwd
printf 'root:x:0:\nnogroup:x:65534:\n' >etc/group
echo 'daemon off; events {} http { access_log /dev/stdout; server { listen 80; listen [::]:80; root /www; } }' >etc/nginx/nginx.conf
# The troubleshooting guide has a server of this name that listens only on loopback.
ln bin/nginx bin/redis-server
echo 'daemon off; events {} http { server { listen 127.0.0.1:6379; } }' >etc/loopback.conf

for tag in latest alpine; do
    tar -c . | docker import -c 'CMD ["nginx"]' -c 'EXPOSE 80' - nginx:$tag
done
tar -c . | docker import -c 'ENTRYPOINT ["curl"]' - curlimages/curl
