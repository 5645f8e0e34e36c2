#!/bin/sh
# Usage: mutations.sh TIME PATCH...
# Applies each patch to a copy of the tree, and runs fresh seeds until one fails or TIME has passed.
# It fails if the simulation misses a patch, unless the first line of that begins with "Missed".
set -eu
time=$1
shift
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
git ls-files | tar -cf - -T - | tar -xf - -C "$copy"

found=0
status=0
for patch in "$@"; do
	name=$(basename "$patch" .patch)
	patch -s -p1 -d "$copy" <"$patch"
	make -s -C "$copy" simulation-binary
	began=$(date +%s)
	# The first failure ends the search for both kinds of seeds.
	(cd "$copy/internal/simulation" && TMPDIR=$copy ../../bin/simulation/test -test.timeout 0 -test.run 'TestSeeds|TestClusterSeeds' \
		-simulation.seed=0 -simulation.time="$time" -simulation.shrink=0 -simulation.reruns=0) >"$copy/output" 2>&1 || true
	if failure=$(grep -a -m1 -o -E '(seed|cluster)-[0-9]+: .*' "$copy/output"); then
		found=$((found + 1))
		echo "found   $name after $(($(date +%s) - began)) s: $failure" | cut -c1-240
	else
		echo "MISSED  $name"
		head -1 "$patch" | grep -q '^Missed' || status=1
	fi
	patch -s -R -p1 -d "$copy" <"$patch"
done
echo "$found of $# found"
exit $status
