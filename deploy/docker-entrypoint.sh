#!/bin/sh
# Runs a role as Apache RocketMQ's image does, or any program, or a command of peregrine. This is a
# script because the binary never starts another program.
set -e
role=
case $1 in
nameserver | broker | controller)
	role=$1
	shift
	;;
serve | dummy) # the default commands of earlier images and of Apache's
	role=$NODE_ROLE
	[ -z "$role" ] || shift
	;;
'' | -*) role=$NODE_ROLE ;;
top | help) ;; # peregrine's, not the system's
*) if command -v "$1" >/dev/null; then exec "$@"; fi ;;
esac

# The relative paths of user 10001 are on its volume.
[ "$HOME" != /var/lib/peregrine ] || cd

case $role in
'') exec peregrine "$@" ;;
nameserver) exec mqnamesrv "$@" ;;
broker | controller) exec "mq$role" "$@" ;;
esac
echo "peregrine: invalid NODE_ROLE \"$role\": expected nameserver, broker or controller" >&2
exit 2
