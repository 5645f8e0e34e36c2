# No image is published. Build deploy/Dockerfile and push it to your registry.
image:
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The first broker name. Its three pods also run the name servers and the controllers. The volumes record this name, and
# brokerClusterName under config, so a pod does not start if you change either later.
brokerName: broker-a

# The number of broker names, up to 26. The further ones are broker-b, broker-c and so on, with three pods each.
# Run "peregrine cluster retire" for the last one before you lower it.
brokerNames: 1

# Further keys of broker.conf, such as fileReservedTime: 168. A change restarts the pods in turn. Write a key that has dots as
# one key, as in tls.server.mode: enforcing. On the command line that is --set 'config.tls\.server\.mode=enforcing'.
config: {}

auth:
  # The name of a Secret whose item broker.conf sets initAuthenticationUser. It turns ACL on. All items of the Secret are mounted in
  # /etc/peregrine/auth. That broker.conf may have further keys, but the keys of the chart and those under config override them.
  existingSecret: ""

cluster:
  # The name of a Secret whose item cluster-secret has 32 or more random characters. With it the pods verify each other and encrypt their
  # traffic. Empty = the chart generates the Secret. Name your own if a tool such as Argo CD renders the chart.
  existingSecret: ""

tls:
  # The name of a Secret of type kubernetes.io/tls. Without it, the certificate is self-signed. The pods also serve clients without
  # TLS, unless config has tls.server.mode: enforcing.
  existingSecret: ""

# The Service with the ports 8080 for Remoting and 8081 for gRPC.
service:
  # ClusterIP, NodePort or LoadBalancer.
  type: ClusterIP
  # The types NodePort and LoadBalancer need auth.existingSecret, unless this is true. Anyone who reaches the Service can then send to
  # and read every topic.
  allowAnonymous: false
  annotations: {}
  # The host that the routes of port 8080 name; empty = the DNS name of the Service. Set it if Remoting clients come from outside
  # Kubernetes. The type NodePort needs it.
  advertisedHost: ""
  # The type NodePort needs both ports, such as 30080 and 30081, because the pods must know them before Kubernetes could choose any.
  nodePorts: {}
  #  remoting: 30080
  #  grpc: 30081

clusterDomain: cluster.local

# How long a pod that is stopping may keep forwarding for its clients. It is killed 30 s after that.
graceSeconds: 45

# An upgrade is refused if it would stop a pod while another pod of its broker name is not ready. Set this to true for one upgrade,
# with --set, to accept that sends fail meanwhile.
upgradeWithUnreadyPods: false

persistence:
  # Kubernetes refuses a change of this value. docs/reference/chart.md says how to grow the volumes.
  size: 100Gi
  # Empty = the default class.
  storageClass: ""

networkPolicy:
  # Leaves the ports 8080 and 8081 open to everyone, and closes the other ports except to peregrine's pods and to the following peers.
  enabled: true
  # NetworkPolicy peers that may reach the name servers and the brokers' own ports; by default all pods of Kubernetes. Without ACL,
  # these peers can also administer the brokers.
  clientsFrom:
    - namespaceSelector: {}
  # NetworkPolicy peers that may reach those ports and also the HTTP port, which has the web console and the metrics.
  adminFrom: []

# A PodMonitor for the Prometheus Operator. It names the job "peregrine", as deploy/prometheus/alerts.yml expects.
podMonitor:
  enabled: false
  # The labels by which your Prometheus selects its PodMonitors.
  labels: {}
  # Further fields of the PodMonitor's endpoint, such as interval, basicAuth, scheme and tlsConfig.
  endpoint: {}

# peregrine does not call the API of Kubernetes, so the account has no permissions, and its token is not mounted.
serviceAccount:
  # The name of an existing account. Empty = the chart creates an account.
  existingName: ""
  # Annotations of the account that the chart creates, such as a cloud role for tiered storage.
  annotations: {}

# Each pod of a broker name needs a value of this node label to itself. Empty lets them share a node, for trials.
spreadBy: kubernetes.io/hostname

# Without a CPU limit, a pod gets an event loop for every second CPU that it requests, and at least two.
resources:
  requests:
    cpu: "1"
    memory: 2Gi

# On OpenShift, which assigns the ids itself, set the three ids to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  # Otherwise each start would walk the whole store, and open the file of passwords to the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault

podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []

# These are added to the broker's container and to its pod, in the form that Kubernetes uses.
extraEnv: []
extraVolumeMounts: []
extraVolumes: []
