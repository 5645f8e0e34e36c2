# Read by build.sh, which sets the variables and gathers the files.
name: peregrine
version: ${VERSION}
arch: ${ARCH}
platform: linux
section: net
maintainer: ${MAINTAINER}
description: |
  Message broker compatible with Apache RocketMQ
  One binary that serves as broker, name server, proxy and command line client.
contents:
  - src: peregrine
    dst: /usr/bin/peregrine
    file_info: {mode: 0755}
  - src: peregrine.service
    dst: /usr/lib/systemd/system/peregrine.service
    file_info: {mode: 0644}
  # Errors name these pages by their paths, such as docs/operate/grow.md.
  - src: doc
    dst: /usr/share/doc/peregrine
    type: tree
  # Minimal systems leave out /usr/share/doc, but the notices must stay with the binary.
  - src: THIRD-PARTY-NOTICES.txt
    dst: /usr/share/licenses/peregrine/THIRD-PARTY-NOTICES.txt
    file_info: {mode: 0644}
  # The broker replaces its configuration file when a key is changed, and the file can have secrets.
  - dst: /etc/peregrine
    type: dir
    file_info: {mode: 0750, owner: peregrine, group: peregrine}
  - src: broker.conf
    dst: /etc/peregrine/broker.conf
    type: config|noreplace
    file_info: {mode: 0640, owner: peregrine, group: peregrine}
  - dst: /var/lib/peregrine
    type: dir
    file_info: {mode: 0750, owner: peregrine, group: peregrine}
scripts:
  preinstall: preinstall.sh
  postinstall: reload.sh
  preremove: preremove.sh
  postremove: reload.sh
deb:
  predepends: [passwd]
rpm:
  buildhost: localhost
overrides:
  rpm:
    depends: [/usr/sbin/useradd]
