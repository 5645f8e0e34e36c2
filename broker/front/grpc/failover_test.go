package grpc

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
)

func TestEachSDKGetsOnlyAListThatItCanUse(t *testing.T) {
	const names, numbers = "mq1:8081 mq0:10911", "10.0.0.2:8081 10.0.0.1:10911"
	for _, c := range []struct{ language, version, replicas, want string }{
		{"JAVA", "5.0.7", names, names},
		{"PYTHON", "5.1.2", numbers, numbers},
		{"PYTHON", "5.1.2", names, ""},
		{"GO", "5.1.4", numbers, "10.0.0.1:10911 10.0.0.2:8081"},
		{"GO", "5.1.4", names, "127.0.0.1:0 " + names},
		{"GO", "5.0.1-rc1", numbers, ""},
		{"HTTP", "1.0.8", numbers, ""}, // Node
		{"RUST", "5.0.0", numbers, ""},
	} {
		var addrs []*pb.Address
		for addr := range strings.FieldsSeq(c.replicas) {
			addrs = append(addrs, endpointsOf(addr).Addresses...)
		}
		var got []string
		for _, a := range listFor(c.language, c.version, addrs).GetAddresses() {
			got = append(got, fmt.Sprint(a.Host, ":", a.Port))
		}
		if strings.Join(got, " ") != c.want {
			t.Errorf("%s %s gets %q for %q, want %q", c.language, c.version, got, c.replicas, c.want)
		}
	}
}
