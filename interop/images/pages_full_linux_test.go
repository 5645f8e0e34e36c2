//go:build full

package images

import (
	"fmt"
	"os"

	"peregrine/interop"
)

// dockerStandIn gives podman the name that the pages use. Compose 1 is a program of its own.
const dockerStandIn = `docker() {
	if [ "$1" = compose ]; then
		shift
		docker-compose -H "unix://$PWD/api.sock" -p page "$@"
	else
		podman "$@"
	fi
}
`

// follow runs the commands of a page. The host has the image already, and no registry for its base.
func (h containerHost) follow(name string) {
	for _, b := range interop.ReadPage(h.T, name) {
		switch {
		case b.Language != "sh" || b.Text == "docker build -f deploy/Dockerfile -t peregrine .\n":
		case b.Output == "":
			h.sh(dockerStandIn + b.Text)
		default:
			interop.Await(h.T, b.Place, func() error {
				out, err := h.script(dockerStandIn + b.Text).CombinedOutput()
				if err != nil {
					return fmt.Errorf("%w: %s", err, out)
				}
				return b.CheckOutput(string(out))
			})
		}
	}
}

func testPageContainer(h containerHost) {
	h.follow("start/container.md")
	h.await("./peregrine consume orders --raw", "hello")
}

// No registry is at hand, so our image plays Apache's. Other tests cover a store that Apache wrote.
func testPageReplaceTheImage(h containerHost) {
	const name = "migrate/containers.md"
	const inBroker = dockerStandIn + "docker compose exec -T broker peregrine -n namesrv:9876 "
	h.check(os.WriteFile(h.dir+"/compose.yaml", []byte(interop.FindBlock(h.T, name, "services:").Text), 0o600))
	h.sh("podman tag peregrine docker.io/apache/rocketmq:5.3.2")
	h.sh(dockerStandIn + "docker compose up -d")
	h.await(inBroker + "topic create orders")
	h.await(inBroker + "produce orders earlier")

	h.follow(name)
	h.await(inBroker+"consume orders --raw", "earlier")
	h.await("grep -c 'image: peregrine$' compose.yaml", "2")
}
