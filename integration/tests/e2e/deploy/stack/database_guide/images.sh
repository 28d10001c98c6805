#!/bin/sh
# Imports stand-ins for the guide's images. They take their large programs from a mount of /usr.
set -eu
mkdir root
cd root
mkdir -p bin etc var/lib/postgresql var/run
install -d -o 999 -m 700 var/lib/postgresql/data var/run/postgresql
cp /bin/busybox bin/
cp ../app.py .
ln -s busybox bin/sh
ln -s usr/lib usr/lib64 .
echo 'postgres:x:999:999::/:/bin/sh' >etc/passwd
echo 'hosts: files dns' >etc/nsswitch.conf
cat >database <<'END'
export PGDATA=/var/lib/postgresql/data
if [ ! -e $PGDATA/PG_VERSION ]; then
    initdb --auth=trust --no-locale --no-sync --wal-segsize=1 --pwfile="$POSTGRES_PASSWORD_FILE"
    echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf
fi
exec postgres -c 'listen_addresses=*' -c shared_buffers=16MB
END
cat >migrate <<'END'
#!/bin/sh -e
until pg_isready -h db -U postgres; do sleep 1; done
psql -h db -U postgres -c 'CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, done bool)'
[ "$(cat /version)" != broken ] || psql -h db -U postgres -c 'SELECT pg_sleep(5); DROP TABLE absent'
END
cat >with-password <<'END'
PGPASSWORD=$(cat /run/secrets/db_password) exec "$@"
END
chmod +x migrate
set -- /usr/lib/postgresql/*/bin
path="ENV PATH=$1:/usr/bin:/bin"
tar -c . | docker import -c "$path" -c 'USER postgres' -c 'CMD ["sh", "-e", "/database"]' - postgres:17
for tag in 1 2 broken; do
    printf %s $tag >version
    tar -c . | docker import -c "$path" -c 'ENTRYPOINT ["sh", "/with-password"]' \
        -c 'CMD ["python3", "-S", "/app.py", "web"]' - shop:$tag
done
