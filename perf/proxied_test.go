package perf

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

func TestRequestsAfterAProxyHeader(t *testing.T) {
	const v2 = "\r\n\r\n\x00\r\nQUIT\n"
	const addresses = "\x7f\x00\x00\x01\x7f\x00\x00\x01\x00\x07\x00\x08"
	s := start(t, served{Ready: func() Readiness { return Readiness{Ready: true} }})
	for header, want := range map[string]string{
		"":                                       "200 405 200",
		"PROXY TCP4 127.0.0.1 127.0.0.1 7 8\r\n": "200 405 403",
		"PROXY UNKNOWN\r\n":                      "200 405 403",
		v2 + "\x20\x00\x00\x00":                  "200 405 403",
		"PROXY TCP4 nonsense\r\n":                "400",

		v2 + "\x21\x11\x01\x0c" + addresses + strings.Repeat("x", 256): "200 405 403",
	} {
		conn, err := net.Dial("tcp", s.Addr())
		if err != nil {
			t.Fatal(err)
		}
		_ = conn.SetDeadline(time.Now().Add(time.Minute))
		fmt.Fprint(conn, header)
		responses := bufio.NewReader(conn)
		var got []string
		for _, request := range []string{"GET /readyz", "POST /readyz", "HEAD /debug/pprof/"} {
			fmt.Fprint(conn, request+" HTTP/1.1\r\nHost: localhost\r\n\r\n")
			method, _, _ := strings.Cut(request, " ")
			if response, err := http.ReadResponse(responses, &http.Request{Method: method}); err == nil {
				response.Body.Close()
				got = append(got, fmt.Sprint(response.StatusCode))
			}
		}
		conn.Close()
		testutil.Equal(t, fmt.Sprintf("the statuses after %.40q", header), strings.Join(got, " "), want)
	}
}
