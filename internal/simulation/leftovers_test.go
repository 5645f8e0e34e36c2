package simulation

import (
	"fmt"
	"maps"
	"path"
	"reflect"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"peregrine/internal/sysio"
)

// footprint counts the goroutines of a broker by the function that they run, and its files by
// their directory.
type footprint map[string]int

// footprintSlack allows for what the broker starts or creates on first use and then keeps, and for
// the files that are prepared or still being written.
const footprintSlack = 3

// ourFunction matches the functions in a stack that belong to the code under test.
var ourFunction = regexp.MustCompile(`(?m)^peregrine/((?:broker|store|dispatch|flush|netio)\S*)\(`)

func (s *simulation) footprint() footprint {
	f := footprint{}
	stacks := make([]byte, 4<<20)
	for stack := range strings.SplitSeq(string(stacks[:runtime.Stack(stacks, true)]), "\n\n") {
		if calls := ourFunction.FindAllStringSubmatch(stack, -1); calls != nil {
			f["goroutines in "+calls[len(calls)-1][1]]++
		}
	}
	for _, file := range s.node.files(root) {
		// Files without a number in their name cannot multiply. Pebble decides by itself when it
		// merges its own.
		if strings.ContainsAny(path.Base(file), "0123456789") && !strings.Contains(file, "consumequeue_kv") {
			f["files in "+path.Dir(file)]++
		}
	}
	return f
}

func (n *node) files(dir string) (paths []string) {
	entries, err := n.disk.ReadDir(dir)
	if err != nil {
		return []string{dir}
	}
	for _, e := range entries {
		paths = append(paths, n.files(path.Join(dir, e.Name))...)
	}
	return paths
}

// checkLeftovers lets everything expire, after the applications have ended and their topics and
// groups were deleted. A lone broker must then be as small as it was at its first start, and must
// have forgotten their names.
func (s *simulation) checkLeftovers() {
	if s.firstFootprint == nil {
		return
	}
	// The file that is being written never expires, so a last topic makes the log move on.
	const expiry = `create topic=last
		send topic=last size=1500 repeat=60
		delete topic=last
		wait for=20s
		clock by=800h
		wait for=40s
		clean what=log
		clock by=11m
		wait for=70s
		set what=group name=last value=1`
	for _, step := range parseScript(expiry) {
		s.run(step)
	}
	for began := time.Now(); ; s.run(step{"wait", "for=30s"}) {
		s.settle()
		complaint := s.findLeftover()
		if complaint == "" {
			s.outcome.Counts["runs that left nothing behind"]++
			return
		}
		if time.Since(began) > 15*time.Minute {
			s.fail("leftover", "%s", complaint)
		}
		s.run(step{"clean", "what=log"}) // one request deletes at most 200 files
	}
}

func (s *simulation) findLeftover() (complaint string) {
	now := s.footprint()
	for _, what := range slices.Sorted(maps.Keys(now)) {
		if now[what] > s.firstFootprint[what]+footprintSlack || strings.Contains(what, livePrefix) {
			return fmt.Sprintf("there are %d %s, and were %d at the start", now[what], what, s.firstFootprint[what])
		}
	}
	for _, file := range s.node.files(path.Join(root, "config")) {
		if text, _ := sysio.ReadFile(s.node.disk, file); strings.Contains(string(text), livePrefix) && path.Ext(file) != ".bak" {
			return fmt.Sprintf("%s has a deleted name: %q", file, text)
		}
	}
	// The search reads the broker's memory without its locks. That is safe, because all goroutines
	// wait and the virtual clock stands still. But the race detector does not know that, and would
	// report the next write of a goroutine that a timer wakes. So only other builds search.
	if isRacing() {
		return ""
	}
	search := tableSearch{seen: map[visit]bool{}}
	return search.in(reflect.ValueOf(s.node.process.broker), "broker")
}

// tableSearch looks through all maps that a value refers to for a key with a name of the
// applications. So a table that is added to the broker is checked without being listed here.
type tableSearch struct{ seen map[visit]bool }

type visit struct {
	address uintptr
	kind    reflect.Type
}

func (t tableSearch) in(v reflect.Value, at string) (complaint string) {
	switch v.Kind() {
	case reflect.Pointer, reflect.Map:
		if v.IsNil() || t.seen[visit{v.Pointer(), v.Type()}] {
			return ""
		}
		t.seen[visit{v.Pointer(), v.Type()}] = true
	}
	switch v.Kind() {
	case reflect.Pointer, reflect.Interface:
		return t.in(v.Elem(), at)
	case reflect.Struct:
		return t.inStruct(v)
	case reflect.Slice, reflect.Array:
		for i := 0; i < v.Len() && complaint == "" && v.Type().Elem().Kind() >= reflect.Array; i++ {
			complaint = t.in(v.Index(i), at)
		}
	case reflect.Map:
		for entries := v.MapRange(); complaint == "" && entries.Next(); {
			if name := nameIn(entries.Key()); name != "" {
				return fmt.Sprintf("the table %s still has an entry for %q", at, name)
			}
			complaint = t.in(entries.Value(), at)
		}
	}
	return complaint
}

func (t tableSearch) inStruct(v reflect.Value) (complaint string) {
	kind := v.Type()
	if kind.PkgPath() == "sync/atomic" && strings.HasPrefix(kind.Name(), "Pointer[") {
		// Its first field has only the purpose of naming the type that its last one points to.
		target := kind.Field(0).Type.Elem().Elem()
		return t.in(reflect.NewAt(target, v.Field(kind.NumField()-1).UnsafePointer()), kind.String())
	}
	pkg, ours := strings.CutPrefix(kind.PkgPath(), "peregrine/")
	if !ours && pkg != "" || strings.HasPrefix(pkg, "internal/simulation") || strings.HasPrefix(pkg, "internal/sysio") {
		return ""
	}
	for i := 0; i < v.NumField() && complaint == ""; i++ {
		complaint = t.in(v.Field(i), kind.String()+"."+kind.Field(i).Name)
	}
	return complaint
}

// nameIn returns the name of an application, or of its topic or group, that a key has.
func nameIn(key reflect.Value) string {
	switch key.Kind() {
	case reflect.String:
		if strings.Contains(key.String(), livePrefix) {
			return key.String()
		}
	case reflect.Struct:
		for i := range key.NumField() {
			if name := nameIn(key.Field(i)); name != "" {
				return name
			}
		}
	}
	return ""
}
