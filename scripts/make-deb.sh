#!/bin/bash
# Makes a Debian package of a built Lockgate: scripts/make-deb.sh BINARY [FOLDER]. Prints its name.
set -euo pipefail
cd "$(dirname "$0")/.."
binary=${1:?say which binary} out=${2:-target}
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
chmod 755 "$stage"

PREFIX=/usr DESTDIR="$stage" scripts/install.sh "$binary" >/dev/null
strip --strip-unneeded "$stage/usr/bin/lockgate"
gzip -9n "$stage"/usr/share/man/man1/*.1

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
architecture=$(dpkg --print-architecture)
# The newest symbols of the C library that it asks for; a static binary asks for none.
libc=$(objdump -p "$stage/usr/bin/lockgate" | sed -nE 's/.* (GLIBC_[0-9.]+)$/\1/p' | sort -uV | tail -n 1)
mkdir "$stage/DEBIAN"
{
    echo "Package: lockgate"
    echo "Version: $version"
    echo "Architecture: $architecture"
    echo "Maintainer: The Lockgate authors <lockgate@localhost>"
    echo "Section: database"
    echo "Priority: optional"
    echo "Installed-Size: $(du -sk --exclude=DEBIAN "$stage" | cut -f 1)"
    echo "Depends: ca-certificates${libc:+, libc6 (>= ${libc#GLIBC_})}"
    echo "Recommends: redis-server | valkey-server, redis-tools"
    echo "Suggests: zstd, age, curl"
    echo "Description: lock proxy before Redis: queues, priorities and fencing"
    echo " Clients speak to it as to Redis. It puts their locks in order, gives fencing"
    echo " tokens and finds deadlocks; everything else passes untouched."
} >"$stage/DEBIAN/control"
printf '/etc/lockgate/lockgate.toml\n/etc/lockgate/backup.conf\n' >"$stage/DEBIAN/conffiles"

# Nothing is started unasked: ports and upstream are to be chosen first. An upgrade goes on with the new program.
cat >"$stage/DEBIAN/postinst" <<'END'
#!/bin/sh
set -e
if [ "$1" = configure ] && [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    [ -z "$2" ] || systemctl try-restart lockgate.service
fi
END
cat >"$stage/DEBIAN/prerm" <<'END'
#!/bin/sh
set -e
if [ "$1" = remove ] && [ -d /run/systemd/system ]; then
    systemctl disable --now lockgate.service lockgate-backup.timer
fi
END
cat >"$stage/DEBIAN/postrm" <<'END'
#!/bin/sh
set -e
[ ! -d /run/systemd/system ] || systemctl daemon-reload
if [ "$1" = purge ]; then
    # The embedded Redis. Backups stay.
    rm -rf /var/lib/private/lockgate /var/lib/lockgate /etc/lockgate
fi
END
chmod 755 "$stage"/DEBIAN/{postinst,prerm,postrm}
mkdir -p "$out"
package=$out/lockgate_${version}_$architecture.deb
dpkg-deb --root-owner-group --build "$stage" "$package" >/dev/null
echo "$package"
