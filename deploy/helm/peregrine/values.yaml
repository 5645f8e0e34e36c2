# No image is published. Build deploy/Dockerfile and push it to your registry.
image:
  repository: ""
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The first broker name. Its three pods also run the name servers and the controllers.
brokerName: broker-a

# The number of broker names, up to 26. The further ones are broker-b, broker-c and so on, with three pods each.
# Run "peregrine cluster retire" for the last one before you lower it.
brokerNames: 1

# Further keys of broker.conf, such as flushDiskType: SYNC_FLUSH. A change restarts the pods in turn.
config: {}

auth:
  # The name of a Secret whose item broker.conf sets initAuthenticationUser. It turns access control on, for
  # which the pods need cluster.existingSecret, or peregrine.clusterSecret in that item.
  existingSecret: ""

cluster:
  # The name of a Secret whose item cluster-secret has 32 or more random characters. The pods then verify
  # each other and encrypt their traffic.
  existingSecret: ""

tls:
  # The name of a Secret of type kubernetes.io/tls. Without one, the certificate is self-signed.
  existingSecret: ""

service:
  type: ClusterIP
  annotations: {}
  # The host that all clients are told to use; empty = the DNS name of the Service. Set it if
  # clients come from outside Kubernetes.
  advertisedHost: ""

clusterDomain: cluster.local

# How long a pod that is stopping may keep forwarding for its clients. It is killed 30 s after that.
graceSeconds: 45

persistence:
  size: 100Gi
  # Empty = the default class.
  storageClass: ""

networkPolicy:
  # Closes all ports but 8080 and 8081 to everyone except the pods.
  enabled: true
  # NetworkPolicy peers that may also reach the name server, broker and HTTP ports: admin tools and Prometheus.
  adminFrom: []

# Each pod of a broker name needs a value of this node label to itself. Empty lets them share a node, for trials.
spreadBy: kubernetes.io/hostname

resources:
  requests:
    cpu: "1"
    memory: 2Gi

podAnnotations: {}
nodeSelector: {}
tolerations: []
