//go:build full

package node

import (
	"encoding/json"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/internal/tlsconfig/tlstest"
)

const prometheusDir = "../deploy/prometheus/"

func readText(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

func TestAlertRules(t *testing.T) {
	for _, args := range []string{"check config prometheus.yml", "test rules alerts_test.yml"} {
		cmd := exec.Command(program(t, "promtool", "prometheus"), strings.Fields(args)...)
		cmd.Dir = prometheusDir
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Errorf("promtool %s: %v\n%s", args, err, out)
		}
	}
	tests := readText(t, prometheusDir+"alerts_test.yml")
	for _, alert := range regexp.MustCompile(`alert: (\w+)`).FindAllStringSubmatch(readText(t, prometheusDir+"alerts.yml"), -1) {
		if !strings.Contains(tests, "alertname: "+alert[1]+"\n") {
			t.Errorf("%s has no unit test", alert[1])
		}
	}
}

// expressions returns the queries of the dashboard and its variables, and those of the alerts
// without their thresholds.
func expressions(t *testing.T) (all []string) {
	var dashboard struct {
		Panels     []struct{ Targets []struct{ Expr string } }
		Templating struct{ List []struct{ Query string } }
	}
	text := strings.NewReplacer("$instance", ".*", "$topic", ".*", "$group", ".*", "$__rate_interval", "1m").
		Replace(readText(t, "../deploy/grafana/peregrine.json"))
	if err := json.Unmarshal([]byte(text), &dashboard); err != nil {
		t.Fatal(err)
	}
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			all = append(all, strings.TrimSuffix(target.Expr, " or vector(0)"))
		}
	}
	for _, variable := range dashboard.Templating.List[1:] { // after the data source
		m := regexp.MustCompile(`^label_values\((.*), (\w+)\)$`).FindStringSubmatch(variable.Query)
		all = append(all, "count by ("+m[2]+") ("+m[1]+`) unless on (`+m[2]+") vector(0)") // drops series without the label
	}
	rules := readText(t, prometheusDir+"alerts.yml")
	alerts := regexp.MustCompile(`(?s)expr: (?:>\s+)?(.*?) (?:>|<|==) [\d.* ]+\n`).FindAllStringSubmatch(rules, -1)
	if len(all) < 30 || len(alerts) != strings.Count(rules, "- alert:") {
		t.Fatalf("found %d queries and %d alerts", len(all), len(alerts))
	}
	for _, alert := range alerts {
		// These series exist only while a backlog is about to fill the disk. alerts_test.yml has
		// the rule.
		if !strings.Contains(alert[1], "peregrine_retention_sends_stop_seconds") {
			all = append(all, alert[1])
		}
	}
	return all
}

func TestDashboardAndAlertsAgainstPrometheus(t *testing.T) {
	certificate := tlstest.NewAuthority(t).Issue("broker")
	s := startServer(t, "peregrine.tier="+t.TempDir(),
		"tls.test.mode.enable=false", "tls.server.certPath="+certificate.Cert, "tls.server.keyPath="+certificate.Key,
		"flushDiskType=SYNC_FLUSH", "metricsExporterType=PROM", "metricsPromExporterPort=0", "metricsLabel=zone:\"é\\")
	s.load()
	s.grpcRoundTrip("mailer", "mailer", "emails")
	s.keepWaiting("fraud-check", "payments")
	s.deadLetter("billing", s.send("orders", 1, "poison"))
	s.send("orders", 1, "later", "DELAY", "18")
	s.endTransaction("orders", 0, message.SysFlagTransactionCommit)
	s.join("odd one", "billing", "orders", "another tag")

	dir := t.TempDir()
	rules, err := filepath.Abs(prometheusDir + "alerts.yml")
	s.check(err)
	s.check(os.WriteFile(filepath.Join(dir, "prometheus.yml"), []byte(strings.NewReplacer("15s", "1s", "alerts.yml", rules,
		"127.0.0.1:10920", s.printed(&s.log, `"serving metrics" addr=(\S+)`)).Replace(readText(t, prometheusDir+"prometheus.yml"))), 0o644))
	var log testutil.Log
	cmd := exec.Command(program(t, "prometheus", "prometheus"), "--config.file=prometheus.yml", "--storage.tsdb.path=data",
		"--web.listen-address=127.0.0.1:0")
	cmd.Dir, cmd.Stderr = dir, &log
	s.check(cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill()
		if _ = cmd.Wait(); t.Failed() {
			t.Log(log.String())
		}
	})
	api := "http://" + s.printed(&log, `Listening on" .*address=(\S+)`) + "/api/v1/"
	s.printed(&log, "(Server is ready)")

	deadline := time.Now().Add(90 * time.Second)
	for _, expression := range append(expressions(t), `up{job="peregrine"} == 1`, `ALERTS{alertname="ConsumerGroupStuck"}`) {
		for {
			var result struct {
				Status string
				Data   struct{ Result []struct{ Value [2]any } }
			}
			_, body := s.get(api + "query?query=" + url.QueryEscape(expression))
			s.check(json.Unmarshal([]byte(body), &result))
			if len(result.Data.Result) > 0 && result.Data.Result[0].Value[1] != "NaN" {
				break
			}
			if result.Status != "success" || time.Now().After(deadline) {
				t.Errorf("%s: %s", expression, body)
				break
			}
			time.Sleep(200 * time.Millisecond)
		}
	}
	if _, body := s.get(api + "rules"); strings.Contains(body, `"health":"err"`) || log.Count("level=warn")+log.Count("level=WARN") > 0 {
		t.Errorf("Prometheus reports problems: %s", body)
	}

	// Exit code 3 means that the page parses, and that there are remarks on the style of its names.
	_, page := s.get("/metrics")
	check := exec.Command(program(t, "promtool", "prometheus"), "check", "metrics")
	check.Stdin = strings.NewReader(page)
	if out, err := check.CombinedOutput(); err != nil && check.ProcessState.ExitCode() != 3 {
		t.Errorf("promtool check metrics: %v\n%s", err, out)
	}
}
