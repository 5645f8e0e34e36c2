#!/bin/sh
# Usage: mutations.sh TIME PATCH...
# Applies each patch to a copy of the tree, and runs fresh seeds until one fails or TIME has passed.
# It fails if the simulation misses a patch, or if the failure is not the fault of that.
set -eu

passes_unpatched() {
	(cd "$copy/internal/simulation" && ../../unpatched -test.run TestScripts -simulation.script="$1") >/dev/null 2>&1
}

time=$1
shift
copy=$(mktemp -d)
kept=${TMPDIR:-/tmp}/peregrine-simulation
trap 'rm -rf "$copy"' EXIT
git ls-files | tar -cf - -T - | tar -xf - -C "$copy"

make -s -C "$copy" simulation-binary
cp "$copy/bin/simulation/test" "$copy/unpatched"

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
	took=$(($(date +%s) - began))
	failure=$(grep -a -m1 -o -E '(seed|cluster)-[0-9]+: .*' "$copy/output" | cut -c1-200)
	if [ -z "$failure" ]; then
		echo "MISSED  $name"
		status=1
	elif passes_unpatched "$copy/peregrine-simulation/${failure%%:*}.txt"; then
		echo "found   $name after $took s: $failure"
		found=$((found + 1))
	else
		echo "FAILS WITHOUT $name too: $failure"
		mkdir -p "$kept"
		cp "$copy/peregrine-simulation/${failure%%:*}".* "$kept"
		echo "        its script and its trace are in $kept"
		status=1
	fi
	patch -s -R -p1 -d "$copy" <"$patch"
done
echo "$found of $# found"
exit $status
