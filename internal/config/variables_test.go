package config

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"
)

// loadInImage takes variables as NAME=VALUE words, and the content of each file by its path.
func loadInImage(variables string, files map[string]string, args ...string) (*Config, error) {
	values := map[string]string{LayoutEnv: LayoutImage}
	for word := range strings.FieldsSeq(variables) {
		name, value, _ := strings.Cut(word, "=")
		values[name] = value
	}
	c, _, err := Cmdline.Load(args, func(name string) string { return values[name] }, func(path string) ([]byte, error) {
		if content, ok := files[path]; ok {
			return []byte(content), nil
		}
		return nil, fs.ErrNotExist
	})
	return c, err
}

func identityOf(c *Config, err error) string {
	if err != nil {
		return err.Error()
	}
	return fmt.Sprintf("%s/%s/%d %s %s at %s via %s", c.BrokerClusterName, c.BrokerName, c.BrokerId, c.BrokerRole, c.FlushDiskType,
		c.BrokerIP1, c.NamesrvAddr)
}

func TestTheOperatorsVariablesCompleteItsFile(t *testing.T) {
	files := map[string]string{OperatorFile: "brokerName=shared\nbrokerRole=SYNC_MASTER\nflushDiskType=ASYNC_FLUSH\nnamesrvAddr=old:1"}
	const pod = "BROKER_CLUSTER_NAME=c BROKER_NAME=c-0 POD_IP=192.0.2.7 NAMESRV_ADDR=ns:9876 "
	for variables, want := range map[string]string{
		"BROKER_ID=0": "c/c-0/0 SYNC_MASTER ASYNC_FLUSH at 192.0.2.7 via ns:9876",
		"BROKER_ID=2": "c/c-0/2 SLAVE ASYNC_FLUSH at 192.0.2.7 via ns:9876",
	} {
		equal(t, variables, identityOf(loadInImage(pod+variables, files)), want)
	}
	c, err := loadInImage(pod+"BROKER_ID=1 enableControllerMode=true controllerAddr=ctl:9878", files)
	if err != nil || !c.EnableControllerMode || c.ControllerAddr != "ctl:9878" {
		t.Errorf("with a controller: %s", identityOf(c, err))
	}
}

func TestAVariableTakesEffectOrStopsTheStart(t *testing.T) {
	files := map[string]string{"b.conf": "brokerName=b\nbrokerRole=ASYNC_MASTER"}
	for _, c := range []struct{ variables, args, want string }{
		{"ROCKETMQ_BROKER_NAME=x BROKER_ID=1 brokerIP1=h POD_IP=192.0.2.7", "", "DefaultCluster/x/1 SLAVE SYNC_FLUSH at h via"},
		{"BROKER_NAME=b FLUSH_DISK_TYPE=ASYNC_FLUSH", "-c b.conf", "/b/0 ASYNC_MASTER ASYNC_FLUSH"},
		{"BROKER_NAME=x", "-c b.conf", "environment BROKER_NAME: brokerName=x: contradicts b.conf:1: brokerName=b"},
		{"BROKER_NAME=x", "-c b.conf brokerName=y", "/y/0"},
		{"BROKER_NAME=x RMQ_BROKER_NAME=y", "", "contradicts environment RMQ_BROKER_NAME"},
		{"BROKER_ID=1", "-c b.conf", "environment BROKER_ID: brokerRole=SLAVE: contradicts b.conf:2"},
		{"BROKER_ROLE=leader", "", "environment BROKER_ROLE"},
		{"BROKER_NAME=x " + LayoutEnv + "=" + LayoutArchive, "-c b.conf", "/b/0"},
	} {
		if got := identityOf(loadInImage(c.variables, files, strings.Fields(c.args)...)); !strings.Contains(got, c.want) {
			t.Errorf("%s %s: %s, want %s", c.variables, c.args, got, c.want)
		}
	}
}
