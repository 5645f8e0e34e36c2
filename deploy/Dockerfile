# Build from the root of the repository:
#   docker build -f deploy/Dockerfile -t peregrine .
FROM --platform=$BUILDPLATFORM golang:1.26 AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG TARGETARCH VERSION
RUN CGO_ENABLED=0 GOARCH=$TARGETARCH go build -trimpath -ldflags "-X main.version=$VERSION" -o /out/peregrine .

FROM alpine:3
# deleteWhen is in local time, which TZ selects.
RUN apk add --no-cache tzdata \
 && adduser -D -u 10001 -h /var/lib/peregrine peregrine
COPY --from=build /out/peregrine /usr/local/bin/peregrine
USER 10001:10001
WORKDIR /var/lib/peregrine
VOLUME /var/lib/peregrine
ENV PEREGRINE_STORE=/var/lib/peregrine/store PEREGRINE_HTTP=0.0.0.0:10920
# Name server, controller, broker, its VIP channel, HA, the proxy's port, gRPC, HTTP.
EXPOSE 9876 9878 10911 10909 10912 8080 8081 10920
HEALTHCHECK --interval=10s --start-period=5m CMD ["wget", "-q", "-O", "/dev/null", "http://127.0.0.1:10920/readyz"]
ENTRYPOINT ["peregrine"]
CMD ["serve"]
