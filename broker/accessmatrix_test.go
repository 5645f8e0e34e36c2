//go:build integration

package broker_test

import (
	"cmp"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"

	"peregrine/broker"
	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
	"peregrine/internal/message"
	"peregrine/node/namesrv"
	"peregrine/wire"
)

// Every request is sent with the topic T and the group G wherever it can name them. A user who is
// denied one of these must be rejected, so a row that omits a field fails.
func TestRemotingAccessMatrix(t *testing.T) {
	routes, err := namesrv.New(namesrv.Options{KV: DiscardedFile{}, Settings: DiscardedFile{}, Ledgers: budget.Limited(1 << 20),
		Logger: slog.New(slog.DiscardHandler), Now: Now})
	if err != nil {
		t.Fatal(err)
	}
	b := Start(t, WithOptions(broker.Options{Nameserver: routes, Logger: slog.New(slog.DiscardHandler)}), WithACL(),
		With("peregrine.listingsNeedUser=false")) // the rows have the permissions without that key
	b.AddUser("none")
	b.AddUser("notT", "Allow * All", "Deny Topic:T All")
	b.AddUser("notG", "Allow * All", "Deny Group:G All")
	b.AddUser("notCluster", "Allow * All", "Deny Cluster:DefaultCluster All")
	for _, row := range wire.SupportedCodes() {
		if !row.ServedBy.IsBrokerOrNamesrv() {
			continue
		}
		frame, namesT, namesG := sampleRequest(b, row)
		actions, resources, _ := strings.Cut(row.Need, " ")
		open, cluster := row.Need == "open", strings.HasPrefix(resources, "cluster")
		mayBeOpen := row.ServedBy == wire.ByNamesrv || row.Code == wire.RequestNotifyBrokerRoleChanged // controllers do not sign
		// These have the passwords or all messages, or name the address of a client.
		super := slices.Contains([]wire.RequestCode{wire.RequestGetSnapshot, wire.RequestGetBackupSnapshot, wire.RequestReadLog,
			wire.RequestForwardConnection}, row.Code)
		anyUser := row.Code == wire.RequestGetCatalogStatus // it has only the broker names, as the routes do
		if open && !mayBeOpen || anyUser != (row.Need == "user") || super != (row.Need == "super") {
			t.Errorf("%s needs %q, which this test does not expect", row.Name, row.Need)
		}
		if !open && !super && !anyUser {
			needed := strings.Split(actions, "/")
			others := slices.DeleteFunc(strings.Fields("Pub Sub Create Update Delete Get List"),
				func(action string) bool { return slices.Contains(needed, action) })
			onTopic := needed[0]
			if row.Code == wire.RequestRedeliver { // it changes the group, and only reads the topic
				onTopic = "Get"
			}
			if row.Code == wire.RequestRestoreTopic { // it stores messages in place of the producers
				onTopic += ",Pub"
			}
			b.AddUser("allowed", "Allow Topic:T "+onTopic, "Allow Group:G "+needed[0], "Allow Cluster:DefaultCluster "+needed[0]).Close()
			b.AddUser("others", "Allow * "+strings.Join(others, ",")).Close()
		}
		// A view is not refused, but has only what its user may see. Package node tests that.
		anyUser = anyUser || row.Code == wire.RequestGetConsoleView
		if row.Code == wire.RequestUpdateAndGetGroupForbidden || row.Code == wire.RequestSetMessageRequestMode {
			namesT = false // they change only a setting of the group
		}
		onlyCluster := cluster && row.Code != wire.RequestRestoreTopic
		for _, user := range []struct {
			name, password string
			denied         bool
		}{
			{"", "", true}, {"root", "wrong", true}, {"unknown", "", true}, {"none", "", !anyUser}, {"others", "", !anyUser},
			{"notT", "", namesT && !onlyCluster}, {"notG", "", namesG && !onlyCluster}, {"notCluster", "", cluster},
			{"allowed", "", false}, {"root", "", false},
		} {
			addr := b.Addr
			if row.ServedBy == wire.ByNamesrv {
				addr = b.NamesrvAddr()
			}
			before, stats := fingerprint(b), b.Access().Stats()
			c := DialAs(t, addr, user.name, cmp.Or(user.password, user.name+"-secret"))
			c.Write(frame)
			cmd, after := nextResponse(c), b.Access().Stats()
			got := after.Denied+after.Unauthenticated > stats.Denied+stats.Unauthenticated
			if open && user.password != "" { // the guess is counted, and the request is served
				if after.Unauthenticated == stats.Unauthenticated {
					t.Errorf("%s: a wrong password is not counted", row.Name)
				}
				got = wire.ResponseCode(cmd.Code) == Denied
			}
			want := user.denied && !open || super && user.name != "root"
			if got != want || got && (wire.ResponseCode(cmd.Code) != Denied || fingerprint(b) != before) {
				t.Errorf("%s as %q %s: denied %v, code %d %s", row.Name, user.name, user.password, got, cmd.Code, cmd.Remark)
			}
			if c.Close(); !got {
				frame, _, _ = sampleRequest(b, row) // it may have deleted the topic
			}
		}
	}
}

// sampleRequest returns a plausible request, and whether it names the topic T and the group G.
func sampleRequest(b *Broker, row wire.SupportedCode) (frame []byte, namesT, namesG bool) {
	fields, _ := sampleHeader(row)
	body := expand(cmp.Or(bodySamples[row.Code], "x"), "")
	if row.Code == wire.RequestRedeliver { // it names its record by a place in a queue
		b.Admin.CreateTopic("T", 1)
		b.Admin.MustSend(SendHeader("T", 0, "UNIQ_KEY\x01m\x02"), []byte("x"))
		b.Settle()
		fields["queueId"] = "0"
		fields["offset"] = fmt.Sprint(b.Store.Queue("T", 0).Max() - 1)
		fields["msgId"] = "m"
	} else if strings.Contains(row.Need, "record") {
		b.Admin.CreateTopic("T", 1)
		at := OffsetOf(b.T, b.Admin.MustSend(SendHeader("T", 0, ""), []byte("x")))
		fields["offset"], fields["commitLogOffset"] = fmt.Sprint(at), fmt.Sprint(at)
		fields["msgId"] = string(message.AppendOffsetMsgID(nil, brokertest.Host, message.PhyOffset(at)))
		delete(fields, "topic")
		namesT = true
	}
	if row.Code == wire.RequestCheckRocksDBCQWriteProgress { // its processor reads no header
		fields["topic"] = "T"
	}
	if _, pops := fields["pollTime"]; pops {
		fields["pollTime"] = "0"
	}
	for name, value := range fields {
		if fields[name] = expand(value, ""); name == "producerGroup" || name == "a" || name == "liteTopic" { // these have no policies
			fields[name] = "P"
		}
		namesT, namesG = namesT || fields[name] == "T", namesG || fields[name] == "G"
	}
	namesT = namesT || strings.Contains(body, `"T"`) && !strings.Contains(row.Name, "SUBSCRIPTIONGROUP")
	return rawRequest(row.Code, fields, body), namesT, namesG || strings.Contains(body, `"G"`)
}
