# An image that stands in for apache/rocketmq; see docs/reference/image.md. Build from the root of the repository:
#   docker build -f deploy/Dockerfile -t peregrine .

# Debian or Ubuntu, because start scripts expect bash and the GNU tools.
ARG BASE=debian:bookworm-slim
# The stage or image that has the binary as /peregrine, and its notices as /THIRD-PARTY-NOTICES.txt.
ARG BINARY=build

FROM --platform=$BUILDPLATFORM golang:1.27 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG TARGETARCH VERSION
RUN CGO_ENABLED=0 GOARCH=$TARGETARCH go build -trimpath -ldflags "-w -X main.version=$VERSION" -o /peregrine . \
 && sh deploy/notices.sh /peregrine /THIRD-PARTY-NOTICES.txt

# The default is repeated for buildah 1.28, which would otherwise skip that stage as unused.
FROM ${BINARY:-build} AS binary

FROM $BASE
# Health checks and start scripts use these tools. deleteWhen is in local time, which TZ selects.
RUN apt-get update \
 && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends \
    ca-certificates curl gettext-base ncat net-tools procps tzdata wget \
 && rm -rf /var/lib/apt/lists/*
ENV ROCKETMQ_VERSION=5.5.0 ROCKETMQ_HOME=/home/rocketmq/rocketmq-5.5.0 PEREGRINE_LAYOUT=image
COPY deploy/rocketmq $ROCKETMQ_HOME
COPY deploy/docker-entrypoint.sh $ROCKETMQ_HOME/bin/
# User 3000 is Apache's, and 10001 that of our compose files and chart. A new volume gets the owner of
# the directory that it covers, so the usual ones exist. Set-ups name the version that they were
# written for in their paths, so each version is a link. Health checks use bash's /dev/tcp under the
# name sh, as images made from CentOS allow. A controller syncs each directory above its own, so it
# must be able to read /root.
RUN set -e; \
    groupadd -g 3000 rocketmq; useradd -l -M -u 3000 -g 3000 -s /bin/bash rocketmq; \
    groupadd -g 10001 peregrine; useradd -l -M -u 10001 -g 10001 -d /var/lib/peregrine peregrine; \
    install -d -o 10001 -g 10001 /var/lib/peregrine; \
    install -d -o 3000 -g 3000 /home/rocketmq/store /home/rocketmq/logs /opt/store /opt/logs /root/store /store; \
    chmod 755 /root; \
    ln -sf bash /bin/sh; \
    for minor in 4.2 4.3 4.4 4.5 4.6 4.7 4.8 4.9 5.0 5.1 5.2 5.3 5.4 5.5; do for patch in $(seq 0 8); do \
      [ -e /home/rocketmq/rocketmq-$minor.$patch ] || ln -s rocketmq-$ROCKETMQ_VERSION /home/rocketmq/rocketmq-$minor.$patch; \
    done; done; \
    ln -s $ROCKETMQ_HOME/bin/* /usr/local/bin/; \
    ln -s /usr/local/bin/peregrine $ROCKETMQ_HOME/bin/; \
    chown -R 3000:3000 /home/rocketmq
# Outside the home directory, where a volume would keep an old binary.
COPY --from=binary /peregrine /usr/local/bin/peregrine
COPY --from=binary /THIRD-PARTY-NOTICES.txt /usr/share/licenses/peregrine/
COPY *.md /usr/share/doc/peregrine/
COPY docs /usr/share/doc/peregrine/docs
USER 3000:3000
WORKDIR $ROCKETMQ_HOME/bin
# Name server, controller, broker, its VIP channel, HA, the proxy's port, gRPC, HTTP.
EXPOSE 9876 9878 10911 10909 10912 8080 8081 10920
# Without a command, peregrine runs the role that the variables and mounts ask for, or else serve.
ENTRYPOINT ["docker-entrypoint.sh"]
