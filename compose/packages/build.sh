#!/usr/bin/env bash
# `make dist`: makes the files of a release from a binary. Usage: build.sh BINARY DIRECTORY
#
#   meridian_VERSION_ARCH.deb             Debian and Ubuntu, with a systemd unit
#   meridian-VERSION-linux-ARCH.tar.gz    the program alone, for other distributions
#   meridian-VERSION-linux-ARCH.debug     debug symbols; gdb finds them beside the program
#   meridian-VERSION-linux-ARCH.cdx.json  the software bill of materials (CycloneDX)
#   SHA256SUMS                            the checksums of these files
#
# If the commit is not a release, VERSION contains its date and its hash. The files are reproducible: the same binary
# always yields identical files.
set -euo pipefail
binary=$(realpath "${1:?usage: build.sh BINARY DIRECTORY}")
mkdir -p "${2:?usage: build.sh BINARY DIRECTORY}"
out=$(realpath "$2")
cd "$(dirname "$0")/../.."
packages=compose/packages
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
umask 022

case "$(readelf -h "$binary" | sed -n 's/.*Machine: *//p')" in
    *X86-64*) arch=amd64 ;;
    AArch64) arch=arm64 ;;
    *) echo "error: $binary is not for amd64 or arm64, the only supported architectures" >&2; exit 1 ;;
esac
release=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
commit=$(git rev-parse --short=12 HEAD 2>/dev/null || true)
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct 2>/dev/null || date +%s)
export SOURCE_DATE_EPOCH
version=$release
if [ -n "$commit" ] && ! git tag --points-at HEAD | grep -qx "v$release"; then
    version="$release~$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d%H%M)+$commit" # `~` sorts before the release
fi
name="meridian-$version-linux-$arch"

# Moves the debug symbols to a separate file. The program records the name and checksum of that file for debuggers.
objcopy --only-keep-debug --compress-debug-sections=zlib "$binary" "$out/$name.debug"
objcopy --strip-all --add-gnu-debuglink="$out/$name.debug" "$binary" "$work/meridian"
chmod 0755 "$work/meridian"
python3 $packages/sbom.py "$version" "$commit" >"$out/$name.cdx.json"

# The Debian package.
root="$work/root"
documents="$root/usr/share/doc/meridian"
install -D -m 0755 "$work/meridian" "$root/usr/bin/meridian"
install -d "$root/usr/sbin"
ln -s ../bin/meridian "$root/usr/sbin/mount.meridian" # for mount(8) and /etc/fstab
install -D -m 0755 $packages/start-node "$root/usr/lib/meridian/start-node"
install -D -m 0644 $packages/meridian.service "$root/lib/systemd/system/meridian.service"
install -m 0755 $packages/smart-reports "$root/usr/lib/meridian/"
install -m 0644 $packages/meridian-smart.* "$root/lib/systemd/system/"
install -D -m 0644 $packages/meridian.default "$root/etc/default/meridian"
install -D -m 0644 $packages/README.md "$documents/README.md"
install -D -m 0644 "$out/$name.cdx.json" "$documents/sbom.cdx.json"
gzip -9n "$documents/sbom.cdx.json"
maintainer=${MERIDIAN_MAINTAINER:-The Meridian developers <developers@meridian.invalid>}
gzip -9n <CHANGELOG.md >"$documents/NEWS.gz"
printf 'meridian (%s) unstable; urgency=medium\n\n  * See NEWS.gz.\n\n -- %s  %s\n' \
    "$version" "$maintainer" "$(date -uR -d "@$SOURCE_DATE_EPOCH")" | gzip -9n >"$documents/changelog.gz"
cat >"$documents/copyright" <<END
Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/
Upstream-Name: meridian

Files: *
Copyright: 2026 The Meridian developers
License: Apache-2.0
 The full text is in /usr/share/common-licenses/Apache-2.0.
 The licences of the included libraries are in sbom.cdx.json.gz.
END
if completion=$("$work/meridian" completion bash 2>/dev/null); then # This fails for a cross-compiled binary.
    install -d "$root/usr/share/bash-completion/completions"
    echo "$completion" >"$root/usr/share/bash-completion/completions/meridian"
    "$work/meridian" manual "$root/usr/share/man/man1"
    gzip -9n "$root"/usr/share/man/man1/*
    install -d "$root/usr/share/man/man8"
    ln -s ../man1/meridian-mount.1.gz "$root/usr/share/man/man8/mount.meridian.8.gz"
fi
mkdir -p "$work/debian" "$root/DEBIAN"
echo "Source: meridian" >"$work/debian/control"
libraries=$(cd "$work" && dpkg-shlibdeps -O "root/usr/bin/meridian" 2>/dev/null | sed -n 's/^shlibs:Depends=//p')
[ -n "$libraries" ] || { echo "error: dpkg-shlibdeps finds no packages for the libraries of $binary" >&2; exit 1; }
cat >"$root/DEBIAN/control" <<END
Package: meridian
Version: $version
Architecture: $arch
Maintainer: $maintainer
Installed-Size: $(du -sk --apparent-size "$root" | cut -f1)
Depends: $libraries, ca-certificates, passwd, init-system-helpers (>= 1.54~)
Recommends: time-daemon
Suggests: fuse3, smartmontools
Section: net
Priority: optional
Description: object store that spans datacenters
 Each datacenter accepts S3 reads and writes by itself, also while the network
 to the others is down. Changes are replicated in the background.
END
echo /etc/default/meridian >"$root/DEBIAN/conffiles"
install -m 0755 $packages/debian/* "$root/DEBIAN/"
(cd "$root" && find . -path ./DEBIAN -prune -o -type f -printf '%P\0' | sort -z | xargs -0 md5sum) \
    >"$root/DEBIAN/md5sums"
find "$root" -exec touch -h -d "@$SOURCE_DATE_EPOCH" {} +
dpkg-deb --root-owner-group -Zxz -z3 --build "$root" "$out/meridian_${version}_$arch.deb" >/dev/null

# The tarball.
folder="$work/$name"
mkdir "$folder"
cp "$work/meridian" LICENSE $packages/meridian.service $packages/start-node $packages/README.md "$folder/"
cp $packages/smart-reports $packages/meridian-smart.* "$folder/"
cp "$out/$name.cdx.json" "$folder/sbom.cdx.json"
tar -C "$work" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -c "$name" |
    gzip -n >"$out/$name.tar.gz"

(cd "$out" && sha256sum -- *"$version"*"$arch"* >"$work/sums" && mv "$work/sums" SHA256SUMS)
(cd "$out" && ls -sh1 -- *"$version"*"$arch"* SHA256SUMS)
