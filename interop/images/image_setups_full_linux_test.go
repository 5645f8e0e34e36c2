//go:build full

package images

import (
	"fmt"
	"os"

	"peregrine/interop"
)

const quickStart = "sh tools.sh org.apache.rocketmq.example.quickstart."

// operatorPod starts a container as apache/rocketmq-operator does: without a command, and with
// directories that belong to root, as those of an emptyDir do.
func (h containerHost) operatorPod(name, options string, dirs ...string) {
	h.Helper()
	for _, dir := range dirs {
		path := h.TempDir()
		h.check(os.Chmod(path, 0o777))
		options += " -v " + path + ":/root/" + dir
	}
	h.sh("podman run -d --network pods --name " + name + " " + options + " peregrine")
}

func testOperatorLayout(h containerHost) {
	const conf = "brokerName=ignored\nbrokerRole=ASYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n"
	h.check(os.WriteFile(h.dir+"/common.conf", []byte(conf), 0o644))
	h.sh("podman network create --subnet 10.89.7.0/24 --disable-dns pods")
	h.operatorPod("names", "--ip 10.89.7.2", "logs")
	h.operatorPod("controller", "--ip 10.89.7.3 -e MY_POD_NAME=ctl-0 -e controllerDLegerGroup=ControllerGroup-ctl "+
		"-e controllerDLegerPeers=ctl0-10.89.7.3:9878 -e controllerStorePath=/root/store", "logs", "store")
	const elected = "-e enableControllerMode=true -e controllerAddr=10.89.7.3:9878"
	for i, pod := range []struct {
		name, options string
		id            int
	}{{"mq-0", "", 0}, {"mq-0", "", 1}, {"mq-1", elected, 1}} {
		h.operatorPod(fmt.Sprint("broker", i), fmt.Sprintf("--ip 10.89.7.1%[1]d -e POD_IP=10.89.7.1%[1]d -e NAMESRV_ADDR=10.89.7.2:9876 "+
			"-e BROKER_CLUSTER_NAME=mq -e BROKER_NAME=%s -e BROKER_ID=%d %s "+
			"-v $PWD/common.conf:/root/rocketmq/broker/conf/broker-common.conf:ro", i, pod.name, pod.id, pod.options), "logs", "store")
	}
	const mqadmin = "podman exec names mqadmin "
	h.await(mqadmin+"clusterList | awk 'NR > 1 { print $1, $2, $3, $4 } END { print NR - 1, \"brokers\" }'",
		"mq mq-0 0 10.89.7.10:10911", "mq mq-0 1 10.89.7.11:10911", "mq mq-1 0 10.89.7.12:10911", "3 brokers")
	h.await(mqadmin+"getBrokerConfig -c mq", "=  ASYNC_FLUSH", "=  /root/store", "My Master: 10.89.7.10:10911=====Slave: 10.89.7.11:10911")
	h.sh(mqadmin + "updateStaticTopic -c mq -t Counts -qn 3")
	h.await(mqadmin+"topicRoute -t Counts -l | awk '/^mq / { print $2, $(NF - 1) }'", "mq-0 2", "mq-1 1")
	h.await(mqadmin+"sendMessage -t Orders -p hello -b mq-0", "SEND_OK")
	h.await("podman exec broker1 sh -c 'grep -rl hello /root/store/commitlog'", "commitlog/0")
	h.sh(`podman exec controller sh -c 'test -n "$(ls /root/store)"'`)
}

func testSettingsAreNotLeftAside(h containerHost) {
	h.sh("mkdir -p conf; echo brokerName=b > conf/mq.conf; echo listenPort=1 > conf/namesrv.conf; " +
		`echo '{"grpcServerPort":1}' > conf/rmq-proxy.json`)
	const run = "podman run --rm -v $PWD/conf:/etc/mq "
	h.fails(run+"peregrine", 2, "PEREGRINE_CONFIG=/etc/mq/mq.conf")
	h.fails(run+"peregrine sh mqbroker --enable-proxy", 2, "-c /etc/mq/mq.conf")
	h.fails(run+"peregrine sh mqnamesrv", 2, "-c /etc/mq/namesrv.conf")
	h.fails(run+"peregrine sh mqproxy -n names:9876", 2, "-pc /etc/mq/rmq-proxy.json")
	h.fails("podman run --rm -v $PWD/conf:/etc/mq -e BROKER_NAME=c peregrine sh mqbroker -c /etc/mq/mq.conf", 2, "contradicts")
	h.fails("podman run --rm -e ROCKETMQ_ROLE=nosuch peregrine", 2, "ROCKETMQ_ROLE")
	h.await("podman run --rm -e BROKER_NAME=c peregrine -p", "brokerName=c\n", "peregrine.namesrvListen=9876")
}

func testQuickStart(h containerHost) {
	h.sh("podman run -d --name mq --health-cmd 'exec 6<>/dev/tcp/127.0.0.1/10911' --health-interval disable peregrine")
	h.await("podman healthcheck run mq")
	h.sh("podman exec -d mq sh -c '" + quickStart + "Consumer > /tmp/received'")
	h.await("podman exec mq cat /tmp/received", "Consumer Started.")
	h.sh("test $(podman exec mq " + quickStart + "Producer | grep -c 'SendResult .sendStatus=SEND_OK') = 1000")
	h.await("podman exec mq sh -c \"grep -c 'Receive New Messages: .MessageExt' /tmp/received\"", "1000")
	h.fails("podman exec mq sh tools.sh org.example.Other", 2, "without a JVM")
}

// encryptedKeys makes keys of the kind that Apache's example of TLS in containers has.
const encryptedKeys = `mkdir -p ssl; cd ssl
openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.crt -subj /CN=authority
for side in server client; do
	openssl req -newkey rsa:2048 -nodes -keyout plain.key -subj /CN=$side | openssl x509 -req -CA ca.crt -CAkey ca.key -out $side.crt
	openssl pkcs8 -topk8 -provider legacy -provider default -v1 PBE-SHA1-RC4-128 -in plain.key -out $side.key -passout pass:$side
	printf "tls.$side.%s\n" certPath=/ssl/$side.crt keyPath=/ssl/$side.key keyPassword=$side trustCertPath=/ssl/ca.crt >> tls.properties
done
chmod a+r *`

func testEncryptedKeys(h containerHost) {
	h.check(interop.FindPrograms("openssl"))
	h.sh(encryptedKeys)
	h.sh("podman run -d --name mq -v $PWD/ssl:/ssl -e JAVA_OPT='-Dtls.enable=true -Dtls.client.authServer=true " +
		"-Dtls.test.mode.enable=false -Dtls.config.file=/ssl/tls.properties -Dtls.server.mode=enforcing " +
		"-Dtls.server.need.client.auth=required' peregrine sh -c 'mqbroker -n localhost:9876 & exec mqnamesrv'")
	h.await("podman exec mq mqadmin sendMessage -t Orders -p hello", "SEND_OK")
	h.fails("podman exec -e JAVA_OPT=-Dtls.enable=true mq mqadmin topicList", 1, "--tls-cert")
}
