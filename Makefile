# `make run` and `make test` need only Go. `make help` lists the common targets, and CONTRIBUTING.md describes the others.
GO ?= go
STATICCHECK := honnef.co/go/tools/cmd/staticcheck@v0.8.2
GOVULNCHECK := golang.org/x/vuln/cmd/govulncheck@v1.11.0
# default.pgo would only slow down the builds of tests and tools.
export GOFLAGS += -pgo=off -trimpath
# Compiling is most of the work of a first `make run` or `make test`. It takes less CPU time without data for debuggers, and with one
# thread for each package, since Go compiles several packages at once anyway. The machine code is the same.
export GOFLAGS += '-gcflags=all=-dwarf=false -c=1'
# The target build undoes that.
DEFAULT_GCFLAGS := -gcflags=all=
# The binary is static. With the same setting, tests share its compiled packages.
export CGO_ENABLED = 0

# Budgets of the randomized suites. Override them on the command line: make crash CRASH_SECONDS=600
SIMULATE_TIME = 5m
# 0 takes the first seed from the clock.
SIMULATE_SEED = 0
# With any value, `make simulate` ends with the statement coverage of each package.
SIMULATE_COVER =
REPEATS = 10
MUTATIONS = $(wildcard internal/simulation/testdata/mutations/*.patch)
CRASH_SEEDS = 4000
CRASH_SECONDS = 20
# A count, because Go's fuzzer sometimes reports a short duration as "context deadline exceeded".
FUZZTIME = 5000x
SOAK_SECONDS = 600
# 0 selects half of the machine's capacity, and a seed from the clock.
SOAK_RATE = 0
SOAK_SEED = 0
SOAK_ROUNDS = 3000
FAILOVERS = 110
FAILOVER_SEED = 0

# The packages of interop that test one subject each. CONTRIBUTING.md says when to run which.
SUITES = clients tools storage filesystems replication faults cluster images pages kubernetes
SUITE_TARGETS = $(addprefix test-,$(SUITES))
# This limit only guards against a hang. It leaves time for the downloads of a first run.
SUITE_TIMEOUT = 45m

# `make lint` runs vet. With GOGC the compiler spends less time on its garbage. The tests do not inherit it, since some measure memory.
GOTEST := GOGC=400 $(GO) run ./internal/testutil/gotest -vet=off -exec 'env -u GOGC'
WITH_BINARY := PEREGRINE_BIN=$(CURDIR)/bin/peregrine
ALL_TAGS := integration,full,measure
PACKAGES = $(filter-out %/interop $(addprefix %/interop/,$(SUITES)),$(shell $(GO) list ./...))
# `make race` covers the core packages. test-full adds the whole broker: make race RACE=./broker/...
RACE = $(addprefix ./broker/,tables/acl tables/clients engine replica/ha replica/replicas pop state/statelog timer) ./node/controller \
  ./dispatch ./flush ./node/namesrv/... ./netio ./store/commitlog ./store/consumequeue ./wire/client
# These spend their time in single-threaded recovery, conversion, compression or counting allocations.
# test-full includes them, except for the last: the race detector makes sync.Pool drop a quarter of what it gets.
RACE_SKIP = Model|Corrupt|Apache|Allocat|Take.*Over|DLedger|Compressed

.PHONY: help build quick-build run cluster release cross test test-thorough ci test-full full-packages full-interop $(SUITE_TARGETS) test-migration \
  test-outages browser integration race race-quick simulation-binary simulate simulate-fixed simulate-repeats \
  mutations crash soak failover fuzz lint lint-format lint-rules lint-variants lint-workspace vuln fmt generate interop-matrix bench \
  save-release pgo clean

build:
	$(GO) build $(DEFAULT_GCFLAGS) -pgo=auto -o bin/peregrine .

help:
	@printf '%-37s %s\n' \
	  'make run' 'builds and starts a broker, with its data in ./peregrine-data' \
	  'make cluster' 'starts three nodes with automatic failover on loopback' \
	  'make build' 'builds an optimized bin/peregrine; quick-build takes less time' \
	  'make test' 'runs the tests that need only Go' \
	  'make test PKG=./flush [RUN=TestName]' 'runs the tests of one package, or those that match RUN' \
	  'make lint' 'checks the formatting, the code and the documents; fmt formats' \
	  'make generate' 'rewrites the golden files and the generated reference pages' \
	  'make ci' 'runs everything that must pass before a change lands' \
	  'make test-SUITE' 'runs one suite with real clients; CONTRIBUTING.md says which' \
	  'make simulate' 'runs fresh seeds of the simulation for SIMULATE_TIME' \
	  'make bench NAME=...' 'measures; docs/internals/benchmarks.md lists the names' \
	  'make clean' 'deletes bin and dist'

# Without the profile, the first build takes a fraction of the time, and shares its packages with the tests.
quick-build:
	$(GO) build -o bin/peregrine .

# Unless the store is named, a ~/store that Apache RocketMQ has left would stop the first start.
run: quick-build
	./bin/peregrine serve $(if $(PEREGRINE_STORE)$(PEREGRINE_CONFIG),,--store peregrine-data)

# Three nodes with automatic failover on loopback; see docs/operate/three-nodes.md.
cluster: quick-build
	sh deploy/cluster/run.sh bin/peregrine peregrine-cluster

# Writes to dist/ a static binary, its notices and an archive with the launchers for each platform, a deb and an rpm for Linux, and checksums.
# The version is the newest in CHANGELOG.md. If that file has unreleased changes, the time of the commit is appended.
RELEASED = $(shell awk '$$2 ~ /^[0-9]+\.[0-9]+\.[0-9]+$$/ && NF == 2 { print $$2; exit }' CHANGELOG.md)
VERSION = $(RELEASED)$(if $(shell grep -x '.. Unreleased' CHANGELOG.md),+git$(shell git log -1 --format=%ct))
PGO = auto
PLATFORMS = linux/amd64 linux/arm64 darwin/amd64 darwin/arm64
SHA256 = $(if $(shell command -v sha256sum),sha256sum,shasum -a 256)
DIST = dist
# -w leaves out the sections for debuggers, which are a fifth of the binary. Profiles and stack traces do not need them.
release:
	rm -f $(DIST)/peregrine* $(DIST)/SHA256SUMS
	set -e; export GO='$(GO)'; for p in $(PLATFORMS); do \
	  binary=$(DIST)/peregrine-$(VERSION)-$${p%/*}-$${p#*/}; notices=$$binary-THIRD-PARTY-NOTICES.txt; \
	  GOOS=$${p%/*} GOARCH=$${p#*/} $(GO) build -pgo=$(PGO) -ldflags '-w -X main.version=$(VERSION)' -o $$binary .; \
	  sh deploy/notices.sh $$binary $$notices; \
	  sh deploy/archive.sh $$binary $$notices $$binary.tar.gz; \
	  if [ $${p%/*} = linux ]; then sh deploy/package/build.sh $$binary $$notices $(VERSION) $${p#*/} $(DIST); fi; \
	done
	cd $(DIST) && $(SHA256) peregrine* > SHA256SUMS

# Deletes what was built. The stores of `make run` and `make cluster` stay, because they hold messages.
clean:
	rm -rf bin dist

# One platform that differs in both system and processor finds nearly all portability errors.
cross:
	GOOS=darwin GOARCH=arm64 $(GO) build -o /dev/null .

# The packages that have tests without a build tag, except for internal/lint, which `make lint` runs.
TESTED = $(filter-out %/internal/lint,$(shell $(GO) list -e -find -f '{{if or .TestGoFiles .XTestGoFiles .Error}}{{.ImportPath}}{{end}}' ./...))
# Go's cache does not hold test binaries. With -o it keeps them, and links a binary again only if its code has changed. For that, the
# last elements of the packages' paths must all differ. Go would give such binaries symbols, which only make them slower to link.
RUN_TESTS = $(GOTEST) -o bin/tests/ -ldflags='-s -w' $(or $(PKG),$(TESTED),$(error "go list" has found no package with tests)) \
  $(if $(RUN),-run '$(value RUN)')
# PKG and RUN select packages and tests, as in `make test PKG=./flush RUN=TestName`. They count only on the command line, so that
# a variable of the same name in the environment cannot leave tests out.
PKG =
RUN =

# Go runs as many parallel tests of a package as there are cores. Most of our parallel tests wait for timers or sockets, so two cores
# would be idle for half of the time.
PARALLEL_TESTS = $(shell cores=$$(getconf _NPROCESSORS_ONLN); echo $$((cores > 4 ? cores : 4)))
# For the same reason, test one more package at once than there are cores. Several packages, such as bench, mostly wait in tests that
# cannot run in parallel.
PARALLEL_PACKAGES = $(shell echo $$(($$(getconf _NPROCESSORS_ONLN) + 1)))

# RAPID_CHECKS is the number of random cases of each property test, by default 100.
test:
	@RAPID_CHECKS=20 $(RUN_TESTS) -parallel $(PARALLEL_TESTS) -p $(PARALLEL_PACKAGES)

# The pattern for -run that selects the tests in the given files.
tests_in = "^($$(grep -ho '^func Test\w*' $(1) | cut -c6- | paste -sd'|'))$$"

# Adds the repetitions and further seeds that `make test` leaves out; see testutil.Thorough. It runs only the files that have such
# tests, because the other tests would repeat the work of `make test`. PKG and RUN replace that selection.
# In the two packages that are named here, one file chooses the seeds for the tests of other files.
THOROUGH_FILES = $(wildcard ./internal/simulation/*_test.go ./internal/crashtest/*_test.go) \
  $(shell grep -rlE --include='*_test.go' 'testutil\.(Rounds|Thorough)|rapid\.Check' .)
ifeq ($(RUN),)
test-thorough: TESTED = $(sort $(dir $(THOROUGH_FILES)))
endif
test-thorough:
	@PEREGRINE_TEST_THOROUGH=1 $(RUN_TESTS) -count=1 $(if $(PKG)$(RUN),,-run $(call tests_in,$(THOROUGH_FILES)))

ci:
	bash .ci/run

# The tests of interop wait for clients most of the time, so `make -j2 test-full` runs them beside the rest.
test-full: require-full
	$(MAKE) full-packages full-interop

# The stages that draw fresh random input come first. They can fail on a commit that has passed before, and take minutes, not an hour.
full-packages: build cross
	$(MAKE) -j1 simulate-fixed simulate crash soak fuzz SIMULATE_TIME=2m SOAK_SECONDS=60 SOAK_RATE=2000
	$(GOTEST) -tags integration,full -count=1 -timeout 20m $(PACKAGES)
	$(MAKE) race RACE='$(filter-out %/lint,$(PACKAGES))' RACE_SKIP=Allocat

full-interop: require-full build
	$(WITH_BINARY) $(GOTEST) -tags integration,full -count=1 -p 1 -timeout $(SUITE_TIMEOUT) ./interop $(addprefix ./interop/,$(SUITES))

# One suite of interop, such as `make test-clients`, with the binary that is quick to build.
$(SUITE_TARGETS): test-%: require-% quick-build
	$(WITH_BINARY) $(GOTEST) -tags integration,full -count=1 -timeout $(SUITE_TIMEOUT) $(SELECTION) ./interop/$* $(SUITE_FLAGS)

# The package interop/cluster takes over 25 minutes, so its longest procedures have a target of their own. They share the
# clients and checkers of that package.
MIGRATION_TESTS = '^Test(LiveMigration|SecondRegion)'
test-cluster: SELECTION = -skip $(MIGRATION_TESTS)
test-migration: require-cluster quick-build
	$(WITH_BINARY) $(GOTEST) -tags integration,full -count=1 -timeout $(SUITE_TIMEOUT) -run $(MIGRATION_TESTS) ./interop/cluster

# The package interop/faults also takes over 25 minutes, so the layouts without a failover have a target of their own.
OUTAGE_TESTS = '^TestCells$$/^(one-broker|fixed-roles|two-masters)$$'
test-faults: SELECTION = -skip $(OUTAGE_TESTS)
test-outages: require-faults quick-build
	$(WITH_BINARY) $(GOTEST) -tags integration,full -count=1 -timeout $(SUITE_TIMEOUT) -run $(OUTAGE_TESTS) ./interop/faults $(SUITE_FLAGS)

# The suite starts a Kubernetes of its own. It uses another Kubernetes only if KUBECONFIG is given on make's command line, because a
# variable in the environment may lead to a production system; see interop/README.md.
ifeq ($(origin KUBECONFIG),command line)
# With -run, the suite does not ask for what only a Kubernetes of its own needs.
test-kubernetes: SELECTION = -run .
test-kubernetes: SUITE_FLAGS = -kubeconfig '$(abspath $(KUBECONFIG))' -image '$(IMAGE)' -old-image '$(OLD_IMAGE)'
require-kubernetes:
	@sh interop/prerequisites.sh given-kubernetes
endif

# These come first in a list of prerequisites, so that a missing program is reported before anything is built.
require-%:
	@sh interop/prerequisites.sh $*
require-full:
	@sh interop/prerequisites.sh full-packages $(SUITES)

# Only the tests in files tagged "integration"; `make test` has run the rest. The binary is not
# profile-guided, which would take two minutes; test-full uses one that is.
INTEGRATION_FILES = $(shell grep -rlE --include='*_test.go' '^//go:build .*integration' .)
integration: require-integration quick-build
	@$(WITH_BINARY) $(GOTEST) -tags integration -count=1 $(sort $(dir $(INTEGRATION_FILES))) -run $(call tests_in,$(INTEGRATION_FILES))

# Opens every page of the console in Chromium. test-full also runs the slower tests of node/browser_test.go.
browser: require-browser
	@$(GOTEST) -tags full -count=1 -parallel 3 ./node -run $(call tests_in,node/browser_pages_test.go)

# Go can crash here with a SIGSEGV inside the race detector, with "synctest bubble" in the first lines of the trace. All timers of
# a bubble share one context of the detector, and two threads use that context at once if both set a timer that is already due. That
# is rare, and says nothing about the code under test, so run the target again. One processor avoids it, but hides interleavings.
race:
	PEREGRINE_TEST_THOROUGH=1 CGO_ENABLED=1 $(GOTEST) -race -timeout 15m -skip '$(RACE_SKIP)' $(RACE)

# The part of `make race` that fits into `make ci`: the event loops, the front ends with their tests in broker/tests/protocols, dispatch,
# flush and the views. It has the repetitions of `make test`.
RACE_QUICK = ./netio/... ./broker/front/... ./broker/tests/protocols ./dispatch ./flush ./store/consumequeue
# The last two move so many bytes that they would take half of the time. test-full runs them with the race detector.
RACE_QUICK_SKIP = Allocat|ManyConsumersOfLargeMessages|GRPCEvictsTheConnection
race-quick:
	RAPID_CHECKS=20 CGO_ENABLED=1 $(GOTEST) -race -count=1 -parallel $(PARALLEL_TESTS) -skip '$(RACE_QUICK_SKIP)' $(RACE_QUICK)

# Only the simulation is built with a changed Go runtime; see internal/testutil/overlay.
SIMULATION = $(CURDIR)/bin/simulation
SIMULATED = ./broker/...,./store/...,./dispatch,./flush,./node/controller
RUN_SIMULATION = cd internal/simulation && $(SIMULATION)/test -test.timeout 0 -test.parallel 3
simulation-binary:
	$(GO) run ./internal/testutil/overlay $(SIMULATION)
	$(GO) test -c -vet=off -tags simulation,invariants -overlay $(SIMULATION)/overlay.json $(if $(SIMULATE_COVER),-coverpkg=$(SIMULATED)) \
	  -ldflags=-w -o $(SIMULATION)/test ./internal/simulation

simulate: simulation-binary
ifdef SIMULATE_SCRIPT
	$(RUN_SIMULATION) -test.v -test.run TestScripts -simulation.script=$(abspath $(SIMULATE_SCRIPT))
else
	rm -rf $(SIMULATION)/coverage && mkdir $(SIMULATION)/coverage
	$(RUN_SIMULATION) -test.v -test.run 'Seeds$$' $(if $(SIMULATE_COVER),-test.gocoverdir=$(SIMULATION)/coverage) \
	  -simulation.time=$(SIMULATE_TIME) -simulation.seed=$(SIMULATE_SEED)
	$(if $(SIMULATE_COVER),$(GO) tool covdata percent -i=$(SIMULATION)/coverage)
endif

# The saved scripts and some fixed seeds, with the latency of disks and the stalls that `make test` lacks.
# The first command checks that the patches of `make mutations` still apply, and that their finders exist.
simulate-fixed: simulation-binary
	bash internal/simulation/mutations.sh --check $(MUTATIONS)
	$(RUN_SIMULATION) -test.run TestScripts
	$(RUN_SIMULATION) -test.v -test.run 'Seeds$$' -simulation.seeds=20 -simulation.clusters=2

simulate-repeats: simulation-binary
	$(RUN_SIMULATION) -test.v -test.run TestRunsRepeat -simulation.repeats=$(REPEATS) -simulation.seed=$(SIMULATE_SEED)

# Plants each bug of internal/simulation/testdata/mutations in a copy of the tree, and expects the finder that it names to fail.
mutations:
	GO='$(GO)' bash internal/simulation/mutations.sh $(MUTATIONS)

crash:
	$(GO) test ./internal/crashtest -run TestSeeds -count=1 -v -timeout $$((60 + 10 * $(CRASH_SECONDS)))s \
	  -crash.seeds=$(CRASH_SEEDS) -crash.seconds=$(CRASH_SECONDS)

soak: build
	$(GO) run ./interop/soak --seconds $(SOAK_SECONDS) --rate $(SOAK_RATE) --seed $(SOAK_SEED) --rounds $(SOAK_ROUNDS)

failover: require-failover build
	$(WITH_BINARY) $(GO) test -tags integration,full ./interop/replication -run '^TestMixedFailovers$$' -count=1 -v -timeout $$((600 + 15 * $(FAILOVERS)))s \
	  -failover.count=$(FAILOVERS) -failover.seed=$(FAILOVER_SEED)

# Go fuzzes one target at a time. Each package is linked only once, since that takes longer than a short run.
fuzz:
	@set -e; for dir in $(sort $(dir $(shell grep -rl --include='*_test.go' '^func Fuzz' .))); do \
	  $(GO) test -c -vet=off -fuzz Fuzz -o bin/fuzz.test $$dir; \
	  for target in $$(grep -ho '^func Fuzz\w*' $$dir*_test.go | cut -c6-); do \
	    echo "fuzz $$dir $$target"; \
	    out=$$(cd $$dir && $(CURDIR)/bin/fuzz.test -test.run '^$$' -test.fuzz "^$$target\$$" -test.fuzztime $(FUZZTIME) \
	      -test.fuzzcachedir "$$($(GO) env GOCACHE)/fuzz/peregrine/$$dir" 2>&1) || { echo "$$out"; exit 1; }; \
	  done; \
	done

# The go.mod of each module that has Go files. A module without them only pins the version of a tool.
GO_MODULES = $(foreach file,$(shell git ls-files '*go.mod'),$(if $(shell git ls-files '$(dir $(file))*.go' | head -1),$(file)))

# With warm caches each step mostly keeps one core busy, so two steps run at once.
lint:
	@$(MAKE) --no-print-directory -j2 lint-rules lint-variants $(addprefix lint-module/,$(GO_MODULES)) lint-format

lint-format:
	@out=$$(gofmt -l $$(git ls-files '*.go')); if [ -n "$$out" ]; then echo "run make fmt:"; echo "$$out"; exit 1; fi

lint-rules:
	$(GO) test -vet=off -count=1 ./internal/lint

lint-module/%:
	$(GO) -C $(*D) vet -tags $(ALL_TAGS) ./...
	$(GO) -C $(*D) run $(STATICCHECK) -tags $(ALL_TAGS) ./...

# The example imports the whole broker. As a dependency, the broker would be compiled and analyzed a second time after each change,
# which takes minutes. In a workspace, the example shares those results with the main module.
lint-module/examples/go/go.mod: export GOWORK = $(CURDIR)/bin/lint.work
lint-module/examples/go/go.mod: lint-workspace
lint-workspace:
	@mkdir -p bin && rm -f bin/lint.work && $(GO) work init $(CURDIR) $(CURDIR)/examples/go

# Some files replace others: the fallbacks for other systems and processors, and the files of the simulation. They need a second run,
# which reads only their packages. Only in that run is much of the Linux code left out, so it cannot tell what is unused (U1000).
VARIANT_PLATFORM := GOOS=darwin GOARCH=arm64
VARIANT_TAGS := invariants,simulation
# The packages under broker are left out, because compiling all that they import for a second platform takes minutes.
VARIANT_FILES = $(shell git grep -lE '^//go:build (.* )?(portable|invariants|simulation)' -- '*.go' ':!broker' ':!internal/simulation')
VARIANT_PACKAGES = $(sort $(dir $(addprefix ./,$(VARIANT_FILES))))
# With those tags, the simulation would have the whole broker compiled again. Go ignores the tags of files that it is given by name.
# One file is left out, because it compiles only with the changed Go runtime.
SIMULATION_FILES = $(filter-out %/runtime_test.go,$(wildcard internal/simulation/*.go))
lint-variants:
	$(VARIANT_PLATFORM) $(GO) vet -tags $(VARIANT_TAGS) $(VARIANT_PACKAGES)
	$(GO) run -exec 'env $(VARIANT_PLATFORM)' $(STATICCHECK) -checks inherit,-U1000 -tags $(VARIANT_TAGS) $(VARIANT_PACKAGES)
	@$(GO) vet $(SIMULATION_FILES)
	@$(GO) run $(STATICCHECK) $(SIMULATION_FILES)

# Fails if the binary can reach a known vulnerability, and also if that could not be checked.
VULNDB = https://vuln.go.dev
vuln:
	@out=$$($(GO) run $(GOVULNCHECK) -db $(VULNDB) . 2>&1); status=$$?; echo "$$out"; \
	if [ $$status -ne 0 ] && ! echo "$$out" | grep -q '^Vulnerability #'; then \
	  echo "NOT CHECKED: govulncheck could not run or could not reach its database, $(VULNDB); VULNDB can name a mirror"; \
	fi; exit $$status

fmt:
	gofmt -w $$(git ls-files '*.go')

# Rewrites golden files, the generated pages of docs/reference, the chart's keys.json, and the dependencies of the example.
generate:
	UPDATE_GOLDEN=1 $(GO) test -count=1 ./cli/... ./internal/config ./node
	cd examples/go && $(GO) mod tidy

# Runs the client scenarios against both brokers and rewrites the matrix in docs/reference/compatibility.md.
MATRIX := -tags integration,full -count=1 -timeout 40m ./interop/clients \
  -run '^Test(JavaClient...|(Go|Node|Python)Client|SQL92Consumers|Transactions|BrokerRestart|NewGroupsOnATrimmedTopic)$$'
interop-matrix: require-clients build
	INTEROP_MATRIX=write $(WITH_BINARY) $(GOTEST) $(MATRIX)
	INTEROP_MATRIX=write INTEROP_TARGET=apache $(GOTEST) $(MATRIX)

# make bench NAME=... [ARGS=...]; docs/internals/benchmarks.md lists the names.
bench: $(if $(filter production draws durable,$(NAME)),require-production) $(if $(filter readme,$(NAME)),require-readme) build
ifeq ($(NAME),micro)
	$(GO) test ./... -run '^$$' -bench . -benchmem -cpu 1 $(ARGS)
else ifeq ($(NAME),dispatch-cost)
	$(GO) test -tags measure ./broker -pgo=$(CURDIR)/default.pgo -run '^$$' -bench DispatchCost -benchtime 1x $(ARGS)
else ifneq ($(filter Measure%,$(NAME)),)
	$(WITH_BINARY) $(GO) test -tags integration,measure -p 1 ./store/... ./broker/... ./dispatch ./netio ./interop/... -run '^Test$(NAME)' -count=1 -v -timeout 30m $(ARGS)
else ifeq ($(NAME),compare)
	$(GO) run ./interop/compare $(ARGS)
else ifneq ($(filter readme production draws durable,$(NAME)),)
	$(GO) run ./interop/compare $(NAME) $(ARGS)
else
	$(error unknown benchmark "$(NAME)"; docs/internals/benchmarks.md lists the names)
endif

# Saves the store that the newest release in CHANGELOG.md writes, for TestStoresOfAllReleasesOpenWhole. It takes three minutes.
save-release: quick-build
	$(GO) test -count=1 ./cli -run 'AllReleases/$(RELEASED)' -save.binary $(CURDIR)/bin/peregrine -save.release $(RELEASED)

# Records default.pgo. Run it on an idle machine after changing or moving hot code.
pgo: build
	perf/pgo.sh bin/peregrine
