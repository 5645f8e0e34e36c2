#!/bin/sh
# Copies the documents of an archive or a package to a directory:
#   sh deploy/documents.sh DIRECTORY
# The pages tell an operator to use some files of deploy/, such as the alert rules. These files keep
# their paths, so that the links and commands of the pages also work without the source tree.
set -eu
here=$(dirname "$0")
mkdir -p "$1/deploy"
cp -R "$here"/../*.md "$here/../docs" "$1"
cp -R "$here/prometheus" "$here/grafana" "$here/helm" "$here/haproxy.cfg" "$here/peregrine.service" "$1/deploy"
