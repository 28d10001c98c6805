#!/bin/sh
# Provides the images of a release on a test machine. They take their large programs from a mount of /usr.
#   $1  the application's version
set -eu
mkdir -p /mnt/image
cd /mnt/image
if [ ! -e /mnt/base.tar ]; then
    mkdir bin etc
    install -d -o 65534 -m 700 data
    cp /bin/busybox bin/
    ln -s busybox bin/sh
    ln -s usr/lib usr/lib64 .
    echo 'postgres:x:65534:65534::/data:/bin/sh' >etc/passwd
    echo 'hosts: files dns' >etc/nsswitch.conf
    tar -c . | docker import - ovt.invalid/base
    docker save --output /mnt/base.tar ovt.invalid/base
fi
# A prune may have removed the image or its tag.
docker load --input /mnt/base.tar
cp /mnt/app.py .
echo "$1" >version
tar -c . | docker import - "ovt.invalid/app:$1"
