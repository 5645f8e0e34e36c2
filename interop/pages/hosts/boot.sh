#!/bin/sh
# Turns new mount and UTS namespaces into a host for the tests of docs/; see hosts_full_linux_test.go.
#   boot.sh NAME DIRECTORY
set -eu
here=$(dirname "$0")
hostname "$1"

for top in etc usr var opt srv root home mnt; do
	mkdir -p "$2/$1/$top" "$2/$1/work-$top"
	mount -t overlay overlay -o "lowerdir=/$top,upperdir=$2/$1/$top,workdir=$2/$1/work-$top" "/$top"
done
network=$(readlink /proc/self/ns/net)
mount -t tmpfs -o mode=755 tmpfs /run
mkdir -p /run/systemd/system /run/units
ln -s "$2" /run/hosts
# A page that writes anywhere else must fail, and not change the developer's machine.
mount --rbind /tmp /tmp
mount --rbind "${TMPDIR:-/tmp}" "${TMPDIR:-/tmp}"
mount -o remount,bind,ro /

# The developer's own installation and contexts must not show through.
rm -rf /etc/peregrine /var/lib/peregrine /usr/local/bin/peregrine /usr/bin/peregrine /root/.config/peregrine /root/store
rm -f /etc/hosts /etc/systemd/system/peregrine.service
cp "$2/hosts" /etc/hosts
for program in systemctl journalctl sudo ssh scp; do
	install -m 755 "$here/$program" /usr/bin/
done

echo $$ >"$2/$1/pid"
echo booted

# The input ends when the test does, also after a panic. The subshell outlives the signal that this
# process then gets, and ends everything that a page has left running.
exec 3<&0
(
	cat <&3 >/dev/null
	for process in /proc/[0-9]*; do
		[ "$(readlink "$process/ns/net")" != "$network" ] || pids="${pids:-} ${process#/proc/}"
	done
	read -r self _ </proc/self/stat
	for pid in $pids; do
		[ "$pid" = "$self" ] || [ "$pid" = $$ ] || kill -9 "$pid" || true
	done
) 2>/dev/null &
wait
