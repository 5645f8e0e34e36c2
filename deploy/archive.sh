#!/bin/sh
# Packs a binary, the launchers and the documents in the layout of Apache RocketMQ's distribution:
#   sh deploy/archive.sh BINARY NOTICES NAME.tar.gz
# NOTICES is the file that notices.sh has written for the binary.
set -eu
name=$(basename "$3" .tar.gz)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
here=$(dirname "$0")
cp -RL "$here/rocketmq" "$stage/$name"
sh "$here/documents.sh" "$stage/$name"
cp "$1" "$stage/$name/bin/peregrine"
cp "$2" "$stage/$name/THIRD-PARTY-NOTICES.txt"
# When root unpacks, tar restores owners and modes. With the builder's, a user with the same ID
# on that machine could replace the binary.
chmod -R u=rwX,go=rX "$stage/$name"
case $(tar --version) in
bsdtar*) owner='--uid 0 --gid 0' ;;
*) owner='--owner=0 --group=0' ;;
esac
tar -czf "$3" $owner --numeric-owner -C "$stage" "$name"
