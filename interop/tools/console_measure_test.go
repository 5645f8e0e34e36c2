//go:build measure

package tools

import (
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"testing"
	"time"

	"peregrine/bench/generator"
	"peregrine/internal/loop"
	"peregrine/interop"
	"peregrine/wire"
	remoting "peregrine/wire/client"
)

// TestMeasureConsole compares the p99 of sends beside a search or a tail with that of sends alone.
// The searches match nothing, so each runs up to its limit, and the next follows at once.
func TestMeasureConsole(t *testing.T) {
	const rounds = 5
	b := interop.StartMeasured(t, map[string]string{"enablePropertyFilter": "true"})
	// bench would remove a topic of its own after each run.
	conn, err := remoting.Dial(b.Addr(), wire.EncodingJSON, time.Minute)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	create := `{"topicConfigList":[{"topicName":"` + generator.DefaultTopic + `B","readQueueNums":16,"writeQueueNums":16}]}`
	if _, err := conn.Do(remoting.Request{Code: wire.RequestUpdateAndCreateTopicList, Body: []byte(create)}, time.Minute); err != nil {
		t.Fatal(err)
	}
	b.Send(50_000)

	queries := []string{"", "tag=none", "sql=none>1", "tail=true"}
	p99s := map[string][]time.Duration{}
	for range rounds {
		for _, query := range queries {
			ctx, cancel := context.WithCancel(t.Context())
			var browser sync.WaitGroup
			if query != "" {
				browser.Go(func() { keepSearching(b, ctx, query) })
			}
			report, _ := b.Send(5000)
			cancel()
			browser.Wait()
			p99s[query] = append(p99s[query], time.Duration(report.Response.P99Ns))
		}
	}
	for _, query := range queries {
		slices.Sort(p99s[query])
		t.Logf("beside %q: %v", query, p99s[query])
		if p99s[query][rounds/2] > 2*p99s[""][rounds/2] {
			t.Errorf("%s doubles the median p99", query)
		}
	}
}

func keepSearching(b *interop.MeasuredBroker, ctx context.Context, query string) {
	for after := ""; ctx.Err() == nil; {
		response, err := http.Get("http://" + b.HTTPAddr() +
			"/api/messages?topic=" + generator.DefaultTopic + "B&" + query + "&after=" + after)
		if err != nil {
			b.T.Error(err)
			return
		}
		var page struct {
			Newer, Error string
			Examined     int
		}
		err = json.NewDecoder(response.Body).Decode(&page)
		response.Body.Close()
		if err != nil || page.Error != "" || page.Examined == 0 && after == "" {
			b.T.Errorf("%s: %v %+v", query, err, page)
			return
		}
		if query == "tail=true" {
			after = url.QueryEscape(page.Newer)
			loop.Sleep(ctx, time.Second) // as the page does
		}
	}
}
