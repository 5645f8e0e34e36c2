//go:build full

// Package browser lets a test use the web console in headless Chromium, which chromedp drives. It
// has the tag "full", so that no other tier compiles that library.
package browser

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/browser"
	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/input"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/page"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"peregrine/internal/testutil"
)

var screenshots = flag.String("screenshots", "", "write screenshots of the console to this directory")

// TakesScreenshots reports whether Look saves pictures, for which a test may first fill the charts.
func TakesScreenshots() bool { return *screenshots != "" }

// The widths of a window, in pixels.
const (
	desktopWidth = 1280
	tabletWidth  = 800
	phoneWidth   = 375
)

// stepTimeMax ends a command or a wait. It is generous, because other tests load the machine.
const stepTimeMax = time.Minute

// Tab is one page of a browser. Its methods end the test if they fail.
type Tab struct {
	t    testing.TB
	ctx  context.Context
	base string

	mu       sync.Mutex // guards problems
	problems []string
}

// Start starts a browser for the console at base, such as "http://127.0.0.1:10920". The test fails
// if the page throws an exception, violates its policy, opens an alert or asks another host.
func Start(t testing.TB, base string) *Tab {
	t.Helper()
	path, err := exec.LookPath("chromium")
	if err != nil {
		t.Fatalf("%v; install it, for example with: apt-get install chromium", err)
	}
	options := slices.Concat(chromedp.DefaultExecAllocatorOptions[:], []chromedp.ExecAllocatorOption{
		chromedp.ExecPath(path),
		chromedp.DisableGPU,
		chromedp.Flag("hide-scrollbars", true),
		chromedp.Flag("no-sandbox", os.Geteuid() == 0), // Chromium does not start as root without it
		// A test must not make the browser call its maker.
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-quic", true),
	})
	allocator, stopBrowser := chromedp.NewExecAllocator(context.Background(), options...)
	ctx, closeTab := chromedp.NewContext(allocator)
	b := &Tab{t: t, ctx: ctx, base: strings.TrimSuffix(base, "/")}
	t.Cleanup(func() {
		closeTab()
		stopBrowser()
		for _, problem := range b.TakeProblems() {
			t.Error(problem)
		}
	})
	b.check(chromedp.Listen(ctx, b.observe))
	b.resize(desktopWidth)
	return b
}

func (b *Tab) observe(event any) {
	problem := ""
	switch e := event.(type) {
	case *runtime.EventExceptionThrown:
		details, _ := json.Marshal(e.ExceptionDetails)
		problem = "exception: " + string(details)
	case *page.EventJavascriptDialogOpening:
		problem = "alert: " + e.Message
	case *log.EventEntryAdded:
		// The page shows the errors of the API, and tests provoke them.
		isAPIError := e.Entry.Source == log.EntrySourceNetwork && strings.Contains(e.Entry.URL, "/api/")
		if !isAPIError {
			problem = "log entry: " + e.Entry.Text + " " + e.Entry.URL
		}
	case *network.EventRequestWillBeSent:
		if !strings.HasPrefix(e.Request.URL, b.base) {
			problem = "request to another host: " + e.Request.URL
		}
	}
	if problem == "" {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.problems = append(b.problems, problem)
}

// TakeProblems returns what would fail the test, and forgets it.
func (b *Tab) TakeProblems() []string {
	b.mu.Lock()
	defer b.mu.Unlock()
	problems := b.problems
	b.problems = nil
	return problems
}

func (b *Tab) check(err error) {
	b.t.Helper()
	if err != nil {
		b.t.Fatal(err)
	}
}

func run[T any](b *Tab, action chromedp.Action[T]) (T, error) {
	ctx, cancel := context.WithTimeout(b.ctx, stepTimeMax)
	defer cancel()
	return chromedp.Run(ctx, action)
}

func (b *Tab) do(action chromedp.Action[chromedp.Void]) {
	b.t.Helper()
	_, err := run(b, action)
	b.check(err)
}

func call[P, R any](b *Tab, command cdp.Command[P, R], params P) {
	b.t.Helper()
	b.do(chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		_, err := cdp.Call(ctx, target, command, params)
		return err
	}))
}

// Quote returns text as a JavaScript string.
func Quote(text string) string {
	quoted, _ := json.Marshal(text)
	return string(quoted)
}

// LogIn sends a username and a password with all later requests.
func (b *Tab) LogIn(user, password string) {
	b.t.Helper()
	credentials := base64.StdEncoding.EncodeToString([]byte(user + ":" + password))
	headers := network.Headers{"Authorization": "Basic " + credentials}
	call(b, network.SetExtraHTTPHeaders, network.SetExtraHTTPHeadersParams{Headers: headers})
}

// Eval returns the value of a JavaScript expression, formatted by fmt.Sprint.
func (b *Tab) Eval(expression string) string {
	b.t.Helper()
	value, err := run(b, chromedp.Evaluate[any](expression))
	b.check(err)
	return fmt.Sprint(value)
}

// Text returns all that the page shows.
func (b *Tab) Text() string {
	b.t.Helper()
	return b.Eval("document.body.innerText")
}

// Await waits until a JavaScript expression is true. It outlasts errors and the loading of a page,
// which would end chromedp.Poll.
func (b *Tab) Await(condition string) {
	b.t.Helper()
	deadline := time.Now().Add(stepTimeMax)
	for {
		holds, err := run(b, chromedp.Evaluate[bool]("Boolean("+condition+")"))
		if holds {
			return
		}
		if time.Now().After(deadline) {
			b.t.Fatalf("timed out waiting for %s (error: %v); the page shows:\n%s", condition, err, b.Text())
		}
		time.Sleep(50 * time.Millisecond)
	}
}

// AwaitText waits until the page has shown each of texts.
func (b *Tab) AwaitText(texts ...string) {
	b.t.Helper()
	b.AwaitTextIn("body", texts...)
}

// AwaitTextIn is AwaitText for the elements that match a CSS selector.
func (b *Tab) AwaitTextIn(selector string, texts ...string) {
	b.t.Helper()
	for _, text := range texts {
		b.Await("[...document.querySelectorAll(" + Quote(selector) + ")].some(e => e.innerText.includes(" + Quote(text) + "))")
	}
}

// Open goes to a view, such as "groups?name=billing", and waits for texts.
func (b *Tab) Open(view string, texts ...string) {
	b.t.Helper()
	// chromedp.Navigate would wait for a load, but between views only the fragment changes.
	call(b, page.Navigate, page.NavigateParams{URL: b.base + "/#" + view})
	b.AwaitText(texts...)
}

// Reload loads the page again, and waits for texts.
func (b *Tab) Reload(texts ...string) {
	b.t.Helper()
	b.do(chromedp.Reload())
	b.AwaitText(texts...)
}

// Click clicks the first link or button that has a label, and waits for texts. It finds and clicks
// in one step, because the page replaces its elements every second.
func (b *Tab) Click(label string, texts ...string) {
	b.t.Helper()
	b.Await(`[...document.querySelectorAll("a, button")].filter(e => e.textContent === ` + Quote(label) + `)` +
		`.slice(0, 1).map(e => { e.focus(); e.click(); }).length`)
	b.AwaitText(texts...)
}

// Download clicks a button, and returns the content of the file that the browser then saves.
func (b *Tab) Download(label string) []byte {
	b.t.Helper()
	dir := b.t.TempDir()
	call(b, browser.SetDownloadBehavior, browser.SetDownloadBehaviorParams{Behavior: "allow", DownloadPath: dir})
	b.Click(label)
	var files []string
	testutil.Eventually(b.t, "the download", func() bool {
		files, _ = filepath.Glob(filepath.Join(dir, "[^.]*"))
		return len(files) == 1 && filepath.Ext(files[0]) != ".crdownload"
	})
	content, err := os.ReadFile(files[0])
	b.check(err)
	return content
}

// SetTimeZone takes a name such as "Asia/Shanghai".
func (b *Tab) SetTimeZone(name string) {
	b.t.Helper()
	call(b, emulation.SetTimezoneOverride, emulation.SetTimezoneOverrideParams{TimezoneID: name})
}

// Type replaces the content of the field that matches a CSS selector.
func (b *Tab) Type(selector, text string) {
	b.t.Helper()
	b.Await("document.querySelector(" + Quote(selector) + ").select() === undefined")
	call(b, input.InsertText, input.InsertTextParams{Text: text})
}

// Choose selects an option of the list that matches a CSS selector.
func (b *Tab) Choose(selector, value string) {
	b.t.Helper()
	chosen := "Object.assign(document.querySelector(" + Quote(selector) + "), {value: " + Quote(value) + "})"
	b.Await(chosen + `.dispatchEvent(new Event("change"))`)
}

func (b *Tab) resize(width int64) {
	b.t.Helper()
	b.do(chromedp.EmulateViewport(width, 840))
}

// Look checks that the page fits the window of a phone, a tablet and a desktop, that no lag needs
// scrolling to be seen, and that no id or name is squeezed. With the flag -screenshots, it saves
// NAME-phone.png, NAME-tablet.png, NAME-dark.png and NAME-light.png.
func (b *Tab) Look(name string) {
	b.t.Helper()
	for _, look := range []struct {
		suffix, scheme string
		width          int64
	}{
		{"phone", "light", phoneWidth},
		{"tablet", "light", tabletWidth},
		{"dark", "dark", desktopWidth},
		{"light", "light", desktopWidth},
	} {
		b.resize(look.width)
		features := []*emulation.MediaFeature{{Name: "prefers-color-scheme", Value: look.scheme}}
		call(b, emulation.SetEmulatedMedia, emulation.SetEmulatedMediaParams{Features: features})
		b.Await("document.documentElement.scrollWidth <= innerWidth")
		b.Await(`[...document.querySelectorAll("td.lag")].every(e => e.getBoundingClientRect().right <= innerWidth)`)
		b.Await(`[...document.querySelectorAll("td:has(> .id, > .named)")].every(e => !e.checkVisibility() || e.offsetWidth >= 140)`)
		if !TakesScreenshots() {
			continue
		}
		time.Sleep(500 * time.Millisecond) // for rates to appear, and charts to take their size
		picture, err := run(b, chromedp.FullScreenshot(100))
		b.check(err)
		b.check(os.WriteFile(filepath.Join(*screenshots, name+"-"+look.suffix+".png"), picture, 0o644))
	}
}
