#!/bin/sh
# Packs a Linux binary, the systemd unit and the documents as a deb and an rpm:
#   sh deploy/package/build.sh BINARY NOTICES VERSION GOARCH DIRECTORY
# NOTICES is the file that deploy/notices.sh has written for the binary.
set -eu
here=$(dirname "$0")
export VERSION="$3" ARCH="$4"
export MAINTAINER="${MAINTAINER:-The peregrine authors <peregrine@example.invalid>}"
target=$(cd "$5" && pwd)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
cp "$here"/* "$stage"
sh "$here/../documents.sh" "$stage/doc"
# The packages take these modes from the files, which must not depend on the builder's umask.
chmod -R u=rwX,go=rX "$stage/doc"
cp "$1" "$stage/peregrine"
cp "$2" "$stage/THIRD-PARTY-NOTICES.txt"
# The unit's header and its path are for an installation by hand.
sed -e '1,/^$/d' -e 's|/usr/local/bin/|/usr/bin/|' "$here/../peregrine.service" >"$stage/peregrine.service"
cd "$stage"
for format in deb rpm; do
	${GO:-go} run github.com/goreleaser/nfpm/v2/cmd/nfpm@v2.48.0 package --packager $format --target "$target"
done
