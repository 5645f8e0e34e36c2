#!/usr/bin/env bash
# Usage, from the root of the repository: mutations.sh [--check] PATCH...
#
# Each patch plants a bug. One line of its header names the finder, which must pass without the patch
# and fail with it:
#
#	Found by: test broker/longpoll TestParkSeesAMessageThatArrivesJustBeforeItsInsertion
#	Found by: script internal/simulation/testdata/resends-after-restarts.txt
#
# internal/testutil/plant puts all bugs into one copy of the tree, each behind a switch, so each test
# binary is built only once. The Makefile sets -trimpath, so that copy shares Go's build cache with the
# original. With --check nothing is built: the script only checks that each patch applies and that its
# finder exists.
set -euo pipefail

# Any change of the broker can change the order in which a seed runs the goroutines. So a script that
# needs a race is tried with up to this many seeds, always the same ones.
readonly seeds_max=40

die() {
	echo "${patch:-$0}: $*" >&2
	exit 1
}

die_with_output() {
	tail -n 40 "$work/output" >&2
	die "$@"
}

# read_finder sets kind, target and test_name from the header of the patch.
read_finder() {
	read -r kind target test_name <<<"$(sed -n 's/^Found by: //p' "$patch")"
}

check() {
	git apply --check "$patch" || die "the patch no longer applies; plant the same bug in the present code"
	case $kind in
	test) grep -qs "^func $test_name(t " "$target"/*_test.go || die "$target has no test '$test_name'; correct the line 'Found by:'" ;;
	script) [ -f "$target" ] || die "the script '$target' does not exist; correct the line 'Found by:'" ;;
	*) die "the header needs a line 'Found by: test DIRECTORY NAME' or 'Found by: script FILE'" ;;
	esac
}

# run_in DIRECTORY COMMAND... runs a command in the copy, and saves its output. The command gets a
# process group of its own, so that clean_up can end it together with its children.
run_in() {
	local status=0
	set -m
	(cd "$work/tree/$1" && TMPDIR=$work GOTMPDIR=$work exec "${@:2}") </dev/null >"$work/output" 2>&1 &
	job=$!
	set +m
	wait "$job" || status=$?
	job=
	return "$status"
}

clean_up() {
	trap '' HUP INT TERM
	if [ -n "$job" ]; then
		kill -KILL -- "-$job" 2>/dev/null || true
		wait "$job" 2>/dev/null || true
	fi
	rm -rf "$work"
}

# build BINARY builds the test binary that has the finder.
build() {
	if [ "$kind" = test ]; then
		run_in . "${GO:-go}" test -c -vet=off -ldflags='-s -w' -o "$1" "./$target"
	else
		run_in . make simulation-binary SIMULATION="$work/simulation" && mv "$work/simulation/test" "$1"
	fi
}

# finder_fails BINARY RESEED reports whether the finder fails. It goes by the result line of the test,
# because an exit status does not show whether the test has run at all.
finder_fails() {
	local name=${test_name:-TestScripts}
	if [ "$kind" = test ]; then
		run_in "$target" "$1" -test.v -test.timeout 5m -test.run "^$name\$" || true
	else
		run_in internal/simulation "$1" -test.v -test.run "^$name\$" -simulation.script="$work/tree/$target" -simulation.reseed="$2" || true
	fi
	grep -aqE "^--- (PASS|FAIL): $name " "$work/output" || die_with_output "$name has neither passed nor failed; see its output above"
	grep -aq "^--- FAIL: $name " "$work/output"
}

# is_found reports whether the finder notices the bug.
is_found() {
	local binary=$work/simulation.test tries=$seeds_max
	if [ "$kind" = test ]; then
		binary=$work/${target//\//-}.test
		tries=1
	fi
	[ -f "$binary" ] || build "$binary" || die_with_output "the finder does not build; adapt the patch of the file that is named above"
	for ((try = 0; try < tries; try++)); do
		PEREGRINE_PLANTED_BUG=$bug finder_fails "$binary" "$try" || continue
		failure=$(sed -n 's/^ *[a-z_]*\.go:[0-9]*: //p' "$work/output" | tail -n 1)
		if PEREGRINE_PLANTED_BUG= finder_fails "$binary" "$try"; then
			die_with_output "in try $((try + 1)), the finder fails without the patch too; fix that failure first"
		fi
		return 0
	done
	return 1
}

only_check=false
if [ "${1:-}" = --check ]; then
	only_check=true
	shift
fi
: "${1:?name at least one patch}"
for patch in "$@"; do
	read_finder
	check
done
if $only_check; then
	exit 0
fi

job=
work=$(mktemp -d)
trap clean_up EXIT
trap 'exit 130' HUP INT TERM
git init --quiet "$work/tree" # or else "git apply" could take a repository around the directory for its own
git ls-files --cached --others --exclude-standard | tar -cf - -T - | tar -xf - -C "$work/tree"
patch=
run_in . "${GO:-go}" run ./internal/testutil/plant "$@" || die_with_output "the bugs cannot be planted"

found=0
for patch in "$@"; do
	read_finder
	bug=$(basename "$patch" .patch)
	began=$SECONDS
	if is_found; then
		echo "found   $bug in try $((try + 1)), after $((SECONDS - began)) s: ${failure:0:160}"
		found=$((found + 1))
	else
		echo "MISSED  $bug: ${test_name:-$target} passes with the patch"
	fi
done
echo "$found of $# found in $SECONDS s"
[ "$found" -eq $# ]
