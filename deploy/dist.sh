#!/usr/bin/env bash
# Packs a binary as a tarball and a Debian package, with checksums: dist.sh [--allow-rpath] BINARY OUTDIR
#
# Both hold the stripped binary, the systemd unit with its user and settings, completions, manual pages and licences. Earlier
# results in OUTDIR are replaced. File times are SOURCE_DATE_EPOCH (default: the day of the release in CHANGELOG.md,
# or for a version with -dev that of the last release), so the same binary gives the same bytes.
# Needs binutils, dpkg-dev, python3 and cargo.
#
# A binary that loads libraries from a build directory runs on no other machine, and is refused. Only tests pack such
# a binary, with --allow-rpath.
set -euo pipefail
allow_rpath=false
if [ "${1:-}" = --allow-rpath ]; then
    allow_rpath=true
    shift
fi
[ $# -eq 2 ] || { sed -n '2,/^set/s/^# \{0,1\}//p' "$0" >&2; exit 2; }
binary=$(realpath "$1") out=$2
repository=$(cd "$(dirname "$0")/.." && pwd)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022
export LC_ALL=C

die() { echo "dist.sh: $*" >&2; exit 1; }

check_portable() {
    local found
    found=$(readelf --dynamic "$binary" | sed -nE '/\((RPATH|RUNPATH)\)|librocksdb/s/.*\[(.*)\]/\1/p' | paste -sd ' ')
    [ -z "$found" ] || die "$binary needs libraries of this machine ($found). ./x dist builds a binary that does not"
}

# The files that are the same in the tarball and in the package, relative to /usr/local or /usr.
stage_common() {
    local prefix=$1
    mkdir -p "$prefix"/{bin,lib/systemd/system,lib/sysusers.d} \
        "$prefix"/share/{bash-completion/completions,doc/rangekv,fish/vendor_completions.d,man}
    strip --remove-section=.comment -o "$prefix/bin/rangekv" "$binary"
    chmod 755 "$prefix/bin/rangekv"
    "$binary" completions bash > "$prefix/share/bash-completion/completions/rangekv"
    "$binary" completions fish > "$prefix/share/fish/vendor_completions.d/rangekv.fish"
    "$binary" man "$prefix/share/man/man1"
    gzip -9 --no-name "$prefix"/share/man/man1/*
    install -m 644 "$repository/deploy/systemd/rangekv.sysusers" "$prefix/lib/sysusers.d/rangekv.conf"
    install -m 644 "$repository/CHANGELOG.md" "$prefix/share/doc/rangekv/"
    python3 -B "$repository/deploy/licences.py" > "$prefix/share/doc/rangekv/THIRD-PARTY-LICENSES"
}

# The tarball is one directory, whose contents belong into /usr/local.
pack_tarball() {
    local name=${tarball%.tar.gz}
    local prefix=$stage/$name
    cp -al "$stage/common" "$prefix"
    mkdir -p "$prefix"/share/{rangekv,zsh/site-functions}
    "$binary" completions zsh > "$prefix/share/zsh/site-functions/_rangekv"
    install -m 644 "$repository/deploy/systemd/rangekv.service" "$prefix/lib/systemd/system/"
    install -m 644 "$repository/deploy/systemd/rangekv.toml" "$prefix/share/rangekv/"
    install -m 644 "$repository/LICENSE" "$prefix/share/doc/rangekv/"
    tar --create --directory "$stage" --format=gnu --sort=name --mtime="@$SOURCE_DATE_EPOCH" \
        --owner=root:0 --group=root:0 "$name" | gzip --no-name > "$stage/$tarball"
}

pack_deb() {
    local root=$stage/deb
    mkdir -p "$root"/{DEBIAN,etc/rangekv}
    cp -al "$stage/common" "$root/usr"
    mkdir -p "$root/usr/share/zsh/vendor-completions"
    "$binary" completions zsh > "$root/usr/share/zsh/vendor-completions/_rangekv"
    sed 's|=/usr/local/bin/|=/usr/bin/|' "$repository/deploy/systemd/rangekv.service" \
        > "$root/usr/lib/systemd/system/rangekv.service"
    install -m 644 "$repository/deploy/systemd/rangekv.toml" "$root/etc/rangekv/"
    install -m 644 "$repository/deploy/debian/copyright" "$root/usr/share/doc/rangekv/"
    debian_changelog | gzip -9 --no-name > "$root/usr/share/doc/rangekv/changelog.gz"

    install -m 755 "$repository"/deploy/debian/{postinst,prerm,postrm} "$root/DEBIAN/"
    install -m 644 "$repository/deploy/debian/conffiles" "$root/DEBIAN/"
    (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum) > "$root/DEBIAN/md5sums"
    local depends size_kib
    depends=$(library_packages "$root/usr/bin/rangekv")
    # Not du, whose answer depends on the file system.
    size_kib=$(find "$root"/{etc,usr} -type f -printf '%s\n' | awk '{ n += int(($1 + 1023) / 1024) } END { print n }')
    sed -e "s/@VERSION@/$debian_version/" -e "s/@ARCHITECTURE@/$architecture/" -e "s/@SIZE@/$size_kib/" \
        -e "s/@DEPENDS@/$depends/" "$repository/deploy/debian/control" > "$root/DEBIAN/control"
    find "$root" -exec touch --date="@$SOURCE_DATE_EPOCH" {} +
    # Every dpkg reads gzip, and xz would take ten times as long.
    dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$stage/$deb" >/dev/null
}

debian_changelog() {
    printf 'rangekv (%s) stable; urgency=medium\n\n  * See CHANGELOG.md in this directory.\n\n -- %s  %s\n' \
        "$debian_version" "$(sed -n 's/^Maintainer: //p' "$repository/deploy/debian/control")" \
        "$(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")"
}

# Prints the packages of the shared libraries that a program needs, each with the oldest version that has its symbols.
library_packages() {
    local flags=()
    if $allow_rpath; then
        # The libraries in a build directory belong to no package.
        flags=(--ignore-missing-info --warnings=0)
    fi
    # dpkg-shlibdeps expects to run in a source package.
    mkdir -p "$stage/debian"
    printf 'Source: rangekv\n\nPackage: rangekv\nArchitecture: any\n' > "$stage/debian/control"
    (cd "$stage" && dpkg-shlibdeps -O "${flags[@]}" "$1") | sed -n 's/^shlibs:Depends=//p'
}

$allow_rpath || check_portable
version=$("$binary" version | awk 'NR == 1 { print $2 }')
heading=$version
[[ $version != *-dev ]] || heading='[^ ]*'
released=$(sed -n "/^## $heading (\(.*\))\$/{s//\1/p;q}" "$repository/CHANGELOG.md")
[ -n "$released" ] || die "CHANGELOG.md has no heading '## $version (YYYY-MM-DD)'"
SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(date --utc --date="$released" +%s)}
export SOURCE_DATE_EPOCH
# For dpkg, 1.0.0~rc.1 is older than 1.0.0, and 1.0.0-rc.1 is newer.
debian_version=${version/-/\~}
architecture=$(dpkg --print-architecture)
tarball=rangekv-$version-$(uname -m)-linux.tar.gz
# GitHub renames a file with a ~, and SHA256SUMS would then not list it.
deb=rangekv_${version}_$architecture.deb

stage_common "$stage/common"
pack_tarball
pack_deb
(cd "$stage" && sha256sum "$tarball" "$deb" > SHA256SUMS)
mkdir -p "$out"
rm -f "$out"/rangekv-*-linux.tar.gz "$out"/rangekv_*.deb
mv "$stage"/{"$tarball","$deb",SHA256SUMS} "$out/"
printf '%s\n' "$out"/{"$tarball","$deb",SHA256SUMS}
