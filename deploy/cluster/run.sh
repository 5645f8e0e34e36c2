#!/bin/sh
# Usage: sh run.sh BINARY DIRECTORY
# Runs the three nodes until interrupted. Each keeps its data and its log in DIRECTORY.
set -eu
binary=$1 data=$2 pids=
mkdir -p "$data"
# Nodes that are stopped together do not wait for their clients.
trap 'kill $pids 2>/dev/null || true; wait; exit' INT TERM
for node in n0 n1 n2; do
	set -- "$binary" serve -c "$(dirname "$0")/$node.conf" --store "$data/$node"
	"$@" 2>>"$data/$node.log" &
	pids="$pids $!"
	echo "$node has pid $! and logs to $data/$node.log: $*"
done
cat <<END

  export NAMESRV_ADDR='127.0.0.1:9876;127.0.0.1:9886;127.0.0.1:9896'
  $binary controller status -a '127.0.0.1:9878;127.0.0.1:9888'

"kill -9" a node to see a failover. After a plain "kill" it hands over, and waits up to 45 s for its
clients to move. Repeat its command to bring it back. Ctrl-C stops the cluster.

END
wait
echo "all nodes have exited; see their logs" >&2
exit 1
