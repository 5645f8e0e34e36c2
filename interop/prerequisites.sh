#!/bin/sh
# Checks that this machine can run the given suites, and otherwise names everything that is missing:
#   sh interop/prerequisites.sh SUITE...
# It is a script so that make can run it before anything is compiled or downloaded.
set -eu
missing=
packages=
# Do not tell an ordinary user to install programs that root would find.
[ "$(id -u)" = 0 ] || PATH=$PATH:/usr/sbin:/sbin

has() { command -v "$1" >/dev/null; }

# lacks TEXT [PACKAGE] records something that is missing, and the Debian package that provides it.
lacks() {
	case $missing in *"  - $1\n"*) ;; *) missing="$missing  - $1\n" ;; esac
	[ $# -gt 1 ] || return 0
	case "$packages " in *" $2 "*) ;; *) packages="$packages $2" ;; esac
}

# Each argument is PROGRAM:PACKAGE, or only PROGRAM if the Debian package has the same name.
need_programs() {
	for entry; do
		has "${entry%:*}" || lacks "the program ${entry%:*}" "${entry#*:}"
	done
}

need_java() {
	javac --release 25 -version >/dev/null 2>&1 || lacks "a JDK of Java 25 or later"
	need_programs mvn:maven
}

need_python() {
	python=python$(cat "$(dirname "$0")/../.python-version")
	"$python" -c 'import ensurepip, venv' 2>/dev/null ||
		lacks "the program $python with the module venv; if your system has no such package, install it with pyenv or uv"
}

# need_from_conda PROGRAM PACKAGE is for a program that Debian lacks. See CondaProgram in conda.go.
need_from_conda() {
	has "$1" || has micromamba || has "${XDG_CACHE_HOME:-$HOME/.cache}/peregrine/$2/bin/$1" ||
		lacks "the program $1; install it, or install micromamba so that the tests can fetch $2 from conda-forge"
}

# podman finds these programs outside PATH.
need_podman_helpers() {
	for helper; do
		(PATH=$PATH:/usr/lib/podman:/usr/libexec/podman:/usr/local/lib/podman:/usr/local/libexec/podman && has "$helper") ||
			lacks "podman's helper $helper" "$helper"
	done
}

need_root() {
	need_programs unshare:util-linux
	if [ "$(id -u)" != 0 ]; then
		lacks "root on Linux; run the command with sudo"
	elif has unshare && ! unshare --mount --pid --fork --mount-proc true 2>/dev/null; then
		lacks "the right to create namespaces (CAP_SYS_ADMIN); start a container with --privileged"
	fi
}

need_kernel_file_systems() {
	for type; do
		grep -qsw "$type" /proc/filesystems || modinfo "$type" >/dev/null 2>&1 || lacks "a kernel with the file system $type"
	done
}

for suite; do
	case $suite in
	integration)
		need_java
		;;
	browser)
		need_programs chromium
		;;
	clients)
		need_java
		need_python
		need_programs node:nodejs npm
		;;
	tools)
		need_java
		need_programs chromium promtool:prometheus
		;;
	storage)
		need_java
		need_from_conda weed seaweedfs
		;;
	filesystems)
		need_root
		need_java
		need_programs mount losetup:mount mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs fsfreeze:util-linux setpriv:util-linux ip:iproute2 \
			taskset:util-linux chrt:util-linux bash
		need_kernel_file_systems ext4 xfs
		[ -e /dev/loop-control ] || lacks "loop devices; load the kernel module loop"
		[ -e /dev/fuse ] || lacks "FUSE; load the kernel module fuse"
		;;
	replication | failover)
		need_root
		need_programs ip:iproute2 nft:nftables
		[ "$suite" = failover ] || need_java
		;;
	faults)
		need_root
		need_java
		need_python
		need_programs node:nodejs npm ip:iproute2 nft:nftables haproxy mount hostname
		;;
	cluster)
		need_root
		need_java
		need_programs ip:iproute2 ss:iproute2 nft:nftables haproxy curl
		need_from_conda helm kubernetes-helm
		;;
	images)
		need_root
		need_java
		need_programs podman docker-compose buildah runc mmdebstrap systemd-nspawn:systemd-container iptables ip:iproute2 nsenter:util-linux curl openssl
		need_programs qemu-aarch64:qemu-user dpkg-deb:dpkg make
		need_podman_helpers netavark aardvark-dns catatonit
		need_kernel_file_systems overlay
		;;
	kubernetes)
		need_root
		need_java
		need_programs jlink:default-jdk-headless git curl openssl podman buildah runc mmdebstrap containerd
		need_programs iptables conntrack ip:iproute2 nsenter:util-linux sysctl:procps
		has micromamba || has "${XDG_CACHE_HOME:-$HOME/.cache}/peregrine/kubernetes/bin/kubelet" ||
			lacks "the program micromamba, with which the test fetches Kubernetes from conda-forge"
		need_kernel_file_systems overlay
		[ -x /usr/lib/cni/bridge ] || lacks "the CNI plugins in /usr/lib/cni" containernetworking-plugins
		[ -d /proc/sys/net/bridge ] || lacks "netfilter for bridges; load the kernel module br_netfilter"
		[ -d /sys/fs/cgroup/unified ] ||
			lacks "cgroup v1, in which the test confines its kubelet; or name another Kubernetes with KUBECONFIG, as in interop/README.md"
		;;
	given-kubernetes)
		need_java
		need_programs jlink:default-jdk-headless git curl openssl
		has kubectl || lacks "the program kubectl"
		has helm || lacks "the program helm"
		;;
	pages)
		need_root
		need_java
		need_python
		need_programs node:nodejs npm
		need_programs ip:iproute2 nsenter:util-linux setpriv:util-linux dpkg make haproxy curl openssl prometheus promtool:prometheus
		need_kernel_file_systems overlay
		;;
	readme | production)
		need_root
		need_java
		need_programs mount losetup:mount mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs
		need_kernel_file_systems ext4 xfs fuse
		[ -e /dev/loop-control ] || lacks "loop devices; load the kernel module loop"
		[ -d /sys/fs/cgroup/memory ] || grep -qsw memory /sys/fs/cgroup/cgroup.controllers || lacks "the memory controller of cgroup v1 or v2"
		;;
	full-packages)
		need_programs cc:gcc chromium shellcheck prometheus promtool:prometheus
		;;
	*)
		echo "$0: unknown suite \"$suite\"; add what it needs to this script" >&2
		exit 2
		;;
	esac
done

[ -n "$missing" ] || exit 0
printf 'The tests (%s) cannot run. They need:\n%b' "$*" "$missing" >&2
[ -z "$packages" ] || printf 'On Debian, run:\n  apt-get install --no-install-recommends%s\n' "$packages" >&2
exit 1
