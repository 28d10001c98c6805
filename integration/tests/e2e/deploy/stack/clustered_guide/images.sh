#!/bin/sh
# Imports a stand-in for each image that the guide names. They take their large programs from a mount of /usr.
set -eu
mkdir root
cd root
mkdir bin etc
install -d -o 999 data
cp /bin/busybox bin/
cp ../app.py .
ln -s busybox bin/sh
printf '#!/bin/sh\nexec "$@"\n' >bin/docker-entrypoint.sh
chmod 755 bin/docker-entrypoint.sh
ln -s usr/lib usr/lib64 .
echo 'redis:x:999:999::/data:/bin/sh' >etc/passwd
echo 'hosts: files dns' >etc/nsswitch.conf
grep -oP 'image: "?\K[^"}\s]+' ../guide.md | while read -r image; do
    case $image in
    *etcd:*) command='["etcd"]' ;;
    redis:*) command='["redis-server"]' ;;
    *) command='["python3", "-S", "/app.py"]' ;;
    esac
    echo "$image" >version
    tar -c . | docker import -c 'ENV PATH=/usr/bin:/bin' -c "CMD $command" - "$image"
done
