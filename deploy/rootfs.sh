#!/usr/bin/env bash
# Creates the file tree of the image: rootfs.sh BINARY DIR
#
# It contains /app, the shared libraries that it needs, lists of users and of certificate authorities, a directory in which
# a node stores its address, and /sbom.spdx.json, the list of contents. All file times are SOURCE_DATE_EPOCH (default 0), so the
# same binary gives the same files. A release names a directory with the licences in RANGEKV_DOCUMENTS.
set -euo pipefail
[ $# -eq 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
binary=$1 root=$2
here=$(cd "$(dirname "$0")/.." && pwd)
when=${SOURCE_DATE_EPOCH:-0}

mkdir -p "$root"/{data,etc,run/rangekv,tmp}
chmod 1777 "$root/tmp"
# Debug symbols are two thirds of the binary. Function names stay, for panic messages.
strip --strip-debug -o "$root/app" "$binary"
chmod 755 "$root/app"
# Under this name the program is a throwaway node. Compose files and Testcontainers call it so.
mkdir -p "$root/usr/local/bin"
ln -s /app "$root/usr/local/bin/redis-server"
# ldd prints libraries as "NAME => PATH (…)", and the loader as a bare path.
ldd "$binary" | grep -o '/[^ ]*' | while read -r library; do
    install -D -m 755 "$(readlink -f "$library")" "$root$library"
done
printf '%s\n' 'root:x:0:0::/:' 'rangekv:x:65532:65532::/data:' > "$root/etc/passwd"
printf '%s\n' 'root:x:0:' 'rangekv:x:65532:' > "$root/etc/group"
printf 'hosts: files dns\n' > "$root/etc/nsswitch.conf"
# Backups check the certificate of an S3 server against these.
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
# A node that is started as another user must be able to store its address too.
chmod 1777 "$root/run/rangekv"
[ -z "${RANGEKV_DOCUMENTS:-}" ] || install -D -m 644 --target-directory "$root/usr/share/doc/rangekv" "$RANGEKV_DOCUMENTS"/*
"$here/deploy/sbom.sh" "$root" "$here/Cargo.lock" > "$root.sbom"
mv "$root.sbom" "$root/sbom.spdx.json"
find "$root" -exec touch --no-dereference --date="@$when" {} +
