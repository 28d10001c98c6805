# Imports an image under a name that compose.yaml has, of this machine's own programs, since there is no registry to ask.
# $1: lb, web, api or db; $2: an empty directory; $3: the docker command; $4: the example's directory
set -e
root=$2 docker=$3
# put FILE…: with the libraries that it needs
put() {
    for file; do
        for part in "$file" $(ldd "$file" 2>/dev/null | grep -o '/[^ ]*'); do
            mkdir -p "$root$(dirname "$part")"
            cp -L "$part" "$root$part"
        done
    done
}
mkdir -p "$root/etc" "$root/tmp" "$root/run"
printf 'root:x:0:0::/:\nwww-data:x:33:33::/:\npostgres:x:999:999::/:\n' >"$root/etc/passwd"
printf 'root:x:0:\nwww-data:x:33:\npostgres:x:999:\n' >"$root/etc/group"
echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
case $1 in
lb)
    put /usr/sbin/haproxy
    name=haproxy
    set -- --change 'CMD ["/usr/sbin/haproxy", "-db", "-f", "/etc/haproxy.cfg"]'
    ;;
web)
    put /usr/sbin/nginx
    mkdir -p "$root/var/log/nginx" "$root/var/lib/nginx" "$root/etc/nginx/conf.d"
    cat >"$root/etc/nginx/nginx.conf" <<'END'
daemon off;
user www-data;
worker_processes 1;
events {}
http {
    access_log /dev/stdout;
    include conf.d/*.conf;
}
END
    name=nginx:stable
    set -- --change 'CMD ["/usr/sbin/nginx", "-e", "stderr"]'
    ;;
api)
    python=$(readlink -f /usr/bin/python3)
    library=/usr/lib/${python##*/}
    driver=/usr/lib/python3/dist-packages/psycopg2
    put "$python" "$driver"/*.so
    ln -s "${python##*/}" "$root/usr/bin/python3"
    tar -C / -c --exclude=test --exclude=idlelib --exclude=lib2to3 --exclude='config-*' ".$library" ".$driver" | tar -C "$root" -x
    cp "$4/api/api.py" "$root/"
    name=guestbook-api
    set -- --change 'CMD ["python3", "-u", "/api.py"]'
    ;;
db)
    programs=$(dirname "$(ls /usr/lib/postgresql/*/bin/postgres | tail -n 1)")
    data=$root/var/lib/postgresql/data
    put "$programs/postgres" "$programs/pg_isready" /bin/busybox /usr/share/zoneinfo/UTC
    mkdir -p "$root${programs%/bin}/lib" "$root/usr/bin" "$root/usr/share" "$root/var/run/postgresql" "$data"
    ln -s "$programs/pg_isready" "$root/usr/bin/"
    ln -s busybox "$root/bin/sh"
    cp -r --parents "/usr/share/postgresql/$(basename "$(dirname "$programs")")" "$root"
    made=$(mktemp -d)
    chown postgres "$made"
    TZ=UTC setpriv --reuid=postgres --regid=postgres --clear-groups -- \
        "$programs/initdb" --no-sync --wal-segsize=1 --auth=trust --no-locale --pgdata "$made/data" >/dev/null
    echo 'host all all all trust' >"$made/data/pg_hba.conf"
    rmdir "$data"
    mv "$made/data" "$data"
    rmdir "$made"
    chown -R 999:999 "$data" "$root/var/run/postgresql"
    settings='"-c", "listen_addresses=*", "-c", "fsync=off"'
    name=postgres:15
    set -- --change 'USER postgres' \
        --change "CMD [\"$programs/postgres\", \"-D\", \"/var/lib/postgresql/data\", $settings]"
    ;;
esac
tar -C "$root" -c . | $docker import "$@" - "$name"
